//! Encodes DNS questions, and decodes the records that discovery needs. No I/O.

use crate::names::Server;
use simple_dns::rdata::RData;
use simple_dns::{CLASS, Name, Packet, PacketFlag, QCLASS, QTYPE, Question, RCODE, ResourceRecord, TYPE};
use std::net::IpAddr;

/// The type of records to ask for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Ask {
    Txt,
    Srv,
    A,
    Aaaa,
    Soa,
    Ns,
    /// All records of a zone, over TCP.
    Transfer,
}

impl Ask {
    fn qtype(self) -> QTYPE {
        match self {
            Ask::Txt => TYPE::TXT.into(),
            Ask::Srv => TYPE::SRV.into(),
            Ask::A => TYPE::A.into(),
            Ask::Aaaa => TYPE::AAAA.into(),
            Ask::Soa => TYPE::SOA.into(),
            Ask::Ns => TYPE::NS.into(),
            Ask::Transfer => QTYPE::AXFR,
        }
    }
}

/// One record. Names have no dot at the end.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Record {
    pub owner: String,
    pub data: Data,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Data {
    /// The strings of a TXT record.
    Txt(Vec<Vec<u8>>),
    Srv(Server),
    Address(IpAddr),
    NameServer(String),
    /// The SOA record of a zone.
    Zone,
    Other,
}

/// A server's answer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Answer {
    pub verdict: Verdict,
    /// The answer did not fit into a datagram: ask again over TCP.
    pub truncated: bool,
    pub records: Vec<Record>,
    /// The authority section, which names the zone.
    pub authority: Vec<Record>,
    /// The additional section: addresses of hosts that the records name.
    pub additional: Vec<Record>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Verdict {
    Ok,
    NoSuchName,
    Refused,
    Failed,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum MessageError {
    #[error("'{name}' is not a DNS name")]
    BadName { name: String },
    #[error("the answer is not a DNS message")]
    Malformed,
    #[error("the answer does not match the question")]
    OtherQuestion,
}

/// The bytes of a question, without the length prefix that TCP needs.
pub fn question(id: u16, name: &str, ask: Ask) -> Result<Vec<u8>, MessageError> {
    let bad = || MessageError::BadName { name: name.into() };
    let mut packet = Packet::new_query(id);
    if ask != Ask::Transfer {
        packet.set_flags(PacketFlag::RECURSION_DESIRED);
    }
    let qname = Name::new(name).map_err(|_| bad())?;
    packet.questions.push(Question::new(qname, ask.qtype(), QCLASS::CLASS(CLASS::IN), false));
    packet.build_bytes_vec().map_err(|_| bad())
}

/// Parses the answer to a question. The messages of a zone transfer after the first may omit the question.
pub fn answer(bytes: &[u8], id: u16, name: &str, ask: Ask) -> Result<Answer, MessageError> {
    let start;
    let packet = match Packet::parse(bytes) {
        Ok(packet) => packet,
        Err(_) => {
            start = without_records(bytes).ok_or(MessageError::Malformed)?;
            Packet::parse(&start).map_err(|_| MessageError::Malformed)?
        }
    };
    if packet.id() != id || !packet.has_flags(PacketFlag::RESPONSE) {
        return Err(MessageError::OtherQuestion);
    }
    let asked = Name::new(name).map_err(|_| MessageError::BadName { name: name.into() })?;
    let ours = |q: &Question| q.qname == asked && q.qtype == ask.qtype();
    match packet.questions.first() {
        Some(question) if ours(question) => {}
        None if ask == Ask::Transfer => {}
        // Servers may leave the question out of an answer that tells nothing about the name.
        None if packet.has_flags(PacketFlag::TRUNCATION)
            || !matches!(packet.rcode(), RCODE::NoError | RCODE::NameError) => {}
        _ => return Err(MessageError::OtherQuestion),
    }
    let verdict = match packet.rcode() {
        RCODE::NoError => Verdict::Ok,
        RCODE::NameError => Verdict::NoSuchName,
        RCODE::Refused | RCODE::NOTAUTH => Verdict::Refused,
        _ => Verdict::Failed,
    };
    let read = |records: &[ResourceRecord]| records.iter().map(record).collect();
    Ok(Answer {
        verdict,
        truncated: packet.has_flags(PacketFlag::TRUNCATION),
        records: read(&packet.answers),
        authority: read(&packet.name_servers),
        additional: read(&packet.additional_records),
    })
}

/// A truncated message, declared to have no records: it may end within one (RFC 2181, 9). `None` if it is not truncated.
fn without_records(bytes: &[u8]) -> Option<Vec<u8>> {
    let mut start = bytes.to_vec();
    start.get_mut(6..12)?.fill(0);
    (start[2] & 0x02 != 0).then_some(start)
}

fn record(record: &ResourceRecord) -> Record {
    let data = match &record.rdata {
        // The library splits strings at '='. They are joined again, so that they are not mistaken for cluster names.
        RData::TXT(txt) => Data::Txt(txt.iter_raw().map(|(key, value)| whole(key, value)).collect()),
        RData::SRV(srv) => Data::Srv(Server {
            priority: srv.priority,
            weight: srv.weight,
            port: srv.port,
            host: srv.target.to_string(),
        }),
        RData::A(a) => Data::Address(IpAddr::from(a.address.to_be_bytes())),
        RData::AAAA(a) => Data::Address(IpAddr::from(a.address.to_be_bytes())),
        RData::NS(ns) => Data::NameServer(ns.to_string()),
        RData::SOA(_) => Data::Zone,
        _ => Data::Other,
    };
    Record { owner: record.name.to_string(), data }
}

/// Rebuilds a string of a TXT record that the library has split.
fn whole(key: &[u8], value: Option<&[u8]>) -> Vec<u8> {
    match value {
        Some(value) => [key, b"=", value].concat(),
        None => key.to_vec(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use simple_dns::rdata::{SRV, TXT};

    fn reply(id: u16, name: &str, ask: Ask, records: Vec<ResourceRecord<'static>>) -> Vec<u8> {
        let mut packet = Packet::new_reply(id);
        let qname = Name::new(name).unwrap();
        packet.questions.push(Question::new(qname, ask.qtype(), QCLASS::CLASS(CLASS::IN), false));
        packet.answers = records;
        packet.build_bytes_vec_compressed().unwrap()
    }

    fn at(name: &'static str, data: RData<'static>) -> ResourceRecord<'static> {
        ResourceRecord::new(Name::new(name).unwrap(), CLASS::IN, 300, data)
    }

    #[test]
    fn txt_and_srv_records_are_read() {
        let txt = TXT::new().with_string("a,b").unwrap().with_string("c=d").unwrap();
        let bytes = reply(7, "x.test", Ask::Txt, vec![at("x.test", RData::TXT(txt))]);
        let read = answer(&bytes, 7, "X.test.", Ask::Txt).unwrap();
        assert_eq!(read.verdict, Verdict::Ok);
        assert_eq!(read.records[0].data, Data::Txt(vec![b"a,b".to_vec(), b"c=d".to_vec()]));

        let target = Name::new("s1.pcs.test").unwrap();
        let srv = SRV { priority: 1, weight: 2, port: 2510, target };
        let owner = "_pstorage._tcp.pcs1.pcs.test";
        let bytes = reply(7, owner, Ask::Srv, vec![at(owner, RData::SRV(srv))]);
        let read = answer(&bytes, 7, owner, Ask::Srv).unwrap();
        let server = Server { priority: 1, weight: 2, port: 2510, host: "s1.pcs.test".into() };
        assert_eq!(read.records, [Record { owner: owner.into(), data: Data::Srv(server) }]);
    }

    #[test]
    fn an_answer_that_is_cut_anywhere_in_its_records_is_known_as_truncated() {
        let txt = || at("x.test", RData::TXT(TXT::new().with_string("cluster").unwrap()));
        let mut bytes = reply(7, "x.test", Ask::Txt, vec![txt(), txt()]);
        let records_at = question(7, "x.test", Ask::Txt).unwrap().len();
        assert_eq!(answer(&bytes[..bytes.len() - 1], 7, "x.test", Ask::Txt), Err(MessageError::Malformed));
        bytes[2] |= 0x02;
        for end in records_at..bytes.len() {
            assert!(answer(&bytes[..end], 7, "x.test", Ask::Txt).unwrap().truncated, "cut at {end}");
            assert!(answer(&bytes[..end], 7, "y.test", Ask::Txt).is_err());
        }
    }

    #[test]
    fn answers_to_other_questions_are_refused() {
        let bytes = reply(7, "x.test", Ask::Txt, vec![]);
        for (id, name, ask) in [(8, "x.test", Ask::Txt), (7, "y.test", Ask::Txt), (7, "x.test", Ask::Srv)] {
            assert_eq!(answer(&bytes, id, name, ask), Err(MessageError::OtherQuestion));
        }
        let own = question(7, "x.test", Ask::Txt).unwrap();
        assert_eq!(
            answer(&own, 7, "x.test", Ask::Txt),
            Err(MessageError::OtherQuestion),
            "a question is no answer"
        );
        assert!(question(7, &"a".repeat(64), Ask::Txt).is_err());
    }

    proptest! {
        #[test]
        fn any_bytes_are_read_or_refused(bytes in prop::collection::vec(any::<u8>(), 0..600)) {
            let _ = answer(&bytes, 0, "x.test", Ask::Transfer);
        }

        #[test]
        fn damaged_answers_are_read_or_refused(at_byte in 0usize..200, to in any::<u8>(), cut in 0usize..200) {
            let txt = TXT::new().with_string("cluster1,cluster2").unwrap().with_string("c3").unwrap();
            let target = Name::new("s1.pcs.test").unwrap();
            let srv = SRV { priority: 1, weight: 2, port: 2510, target };
            let records = vec![at("x.test", RData::TXT(txt)), at("_pstorage._tcp.a.x.test", RData::SRV(srv))];
            let mut bytes = reply(7, "x.test", Ask::Txt, records);
            let len = bytes.len();
            bytes[at_byte % len] = to;
            bytes.truncate(len.saturating_sub(cut % len));
            if let Ok(read) = answer(&bytes, 7, "x.test", Ask::Txt) {
                prop_assert!(read.records.len() <= len);
            }
        }
    }
}
