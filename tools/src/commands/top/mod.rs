//! `top`: the cluster live.
//!
//! [`model`] is what is shown and how keys change it, [`screen`] how it looks, [`fit`] how it fits a narrow terminal.
//! This module has the terminal, and the threads that ask the metadata servers: keys work even while these don't answer.

mod fit;
mod model;
mod screen;

use crate::conf::Conf;
use crate::{Context, Outcome};
use admin::mds_link::MdsLink;
use admin::operations::listing::{self, Listing};
use admin::poll::{PolledState, Watch, pause_after};
use crossterm::event::{Event as Input, KeyCode, KeyEventKind, KeyModifiers};
use model::Model;
use std::io::IsTerminal;
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};

/// Longest wait for a key before new figures are drawn.
const CHECK_EVERY: Duration = Duration::from_millis(50);

pub fn top(context: &Context, conf: Conf) -> Outcome {
    if context.json {
        return super::stat::stat(context, &conf, false);
    }
    if !std::io::stdout().is_terminal() {
        return Err("top needs a terminal; for a file or a script use 'stat', with --json or -X".into());
    }
    let link = context.link()?;
    let mut model = Model::new(conf)?;
    let (to_model, polled) = channel();
    let (running, ended) = channel::<()>();
    let refresh = Duration::from_millis(model.conf.refresh_ms);
    let volumes = watch_volumes(link.another(), refresh);
    let mut watch = Watch::new(link);
    std::thread::spawn(move || {
        while to_model.send(watch.poll_with_files()).is_ok()
            && ended.recv_timeout(refresh) == Err(RecvTimeoutError::Timeout)
        {}
    });
    let mut terminal = ratatui::init();
    let outcome = show(&mut terminal, &mut model, &polled, &volumes);
    ratatui::restore();
    drop(running);
    outcome
}

/// Apart from the other figures, because a long list must not delay them.
fn watch_volumes(mut link: MdsLink, refresh: Duration) -> Receiver<Outcome<Listing>> {
    let (to_model, listings) = channel();
    std::thread::spawn(move || {
        loop {
            let began = Instant::now();
            let listing = listing::all(&mut link, "/").map_err(String::from);
            let pause = if listing.is_ok() { pause_after(began.elapsed(), refresh) } else { refresh };
            if to_model.send(listing).is_err() {
                return;
            }
            std::thread::sleep(pause);
        }
    });
    listings
}

fn show(
    terminal: &mut ratatui::DefaultTerminal,
    model: &mut Model,
    polled: &Receiver<PolledState>,
    volumes: &Receiver<Outcome<Listing>>,
) -> Outcome {
    let failed = |e: std::io::Error| format!("the terminal: {e}");
    let mut changed = true;
    while !model.over {
        while let Ok(polled) = polled.try_recv() {
            model.on_poll(polled);
            changed = true;
        }
        while let Ok(listing) = volumes.try_recv() {
            model.on_volumes(listing);
            changed = true;
        }
        if changed {
            terminal.draw(|frame| screen::draw(frame, model)).map_err(failed)?;
        }
        changed = crossterm::event::poll(CHECK_EVERY).map_err(failed)?;
        if !changed {
            continue;
        }
        match crossterm::event::read().map_err(failed)? {
            Input::Key(key) if key.kind == KeyEventKind::Release => {}
            Input::Key(key) if key.modifiers.contains(KeyModifiers::CONTROL) => {
                model.over |= key.code == KeyCode::Char('c');
            }
            Input::Key(key) => model.on_key(key.code),
            // The terminal has another size: draw again.
            _ => {}
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
