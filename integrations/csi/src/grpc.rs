//! The gRPC server. It passes each call, as a method's path and bytes, to the [`Driver`] on a thread that may block.

use crate::driver::Driver;
use crate::internal;
use prost::bytes::{Buf, BufMut};
use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::net::UnixListener;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::body::Body;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::{BoxFuture, Service, http};
use tonic::server::{Grpc, UnaryService};
use tonic::{Request, Response, Status};

/// Leaves messages as bytes, so that one service can route all methods by their paths.
pub struct RawCodec;

impl Codec for RawCodec {
    type Encode = Vec<u8>;
    type Decode = Vec<u8>;
    type Encoder = RawCodec;
    type Decoder = RawCodec;

    fn encoder(&mut self) -> RawCodec {
        RawCodec
    }

    fn decoder(&mut self) -> RawCodec {
        RawCodec
    }
}

impl Encoder for RawCodec {
    type Item = Vec<u8>;
    type Error = Status;

    fn encode(&mut self, message: Vec<u8>, to: &mut EncodeBuf<'_>) -> Result<(), Status> {
        to.put_slice(&message);
        Ok(())
    }
}

impl Decoder for RawCodec {
    type Item = Vec<u8>;
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<Vec<u8>>, Status> {
        Ok(Some(from.copy_to_bytes(from.remaining()).into()))
    }
}

struct Call {
    driver: Arc<Driver>,
    path: String,
}

impl UnaryService<Vec<u8>> for Call {
    type Response = Vec<u8>;
    type Future = BoxFuture<Response<Vec<u8>>, Status>;

    fn call(&mut self, request: Request<Vec<u8>>) -> Self::Future {
        let (driver, path) = (self.driver.clone(), self.path.clone());
        // The work continues if the caller's deadline passes. Its next attempt gets ABORTED meanwhile.
        let work = tokio::task::spawn_blocking(move || {
            // Requests are never logged: they can hold secrets.
            driver
                .call(&path, request.get_ref())
                .inspect_err(|status| eprintln!("{path}: {:?}: {}", status.code(), status.message()))
        });
        Box::pin(async move { work.await.map_err(internal)?.map(Response::new) })
    }
}

#[derive(Clone)]
struct Router(Arc<Driver>);

impl Service<http::Request<Body>> for Router {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<Self::Response, Infallible>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let call = Call { driver: self.0.clone(), path: request.uri().path().into() };
        Box::pin(async move { Ok(Grpc::new(RawCodec).unary(call, request).await) })
    }
}

/// Serves until `shutdown`, then finishes the calls in progress.
pub async fn serve(
    driver: Arc<Driver>,
    listener: UnixListener,
    shutdown: impl Future<Output = ()>,
) -> Result<(), tonic::transport::Error> {
    let router = Router(driver);
    let incoming = UnixListenerStream::new(listener);
    tonic::transport::Server::builder().serve_with_incoming_shutdown(router, incoming, shutdown).await
}
