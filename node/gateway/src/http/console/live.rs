//! How the cluster is, once a second: server-sent events for all who look on, made once for all of them.
//!
//! While nobody looks on, no node is asked.

use std::{convert::Infallible, sync::Arc, time::Duration};

use axum::{
    body::Body,
    http::{HeaderMap, header},
    response::{IntoResponse as _, Response},
};
use futures_util::stream;
use parking_lot::Mutex;
use tokio::{
    sync::watch,
    time::{MissedTickBehavior, interval},
};

use super::news;
use crate::http::{door::Door, guard, problem::Problem, resources::Needs};

/// What all viewers hear.
pub(crate) struct Live {
    /// The last event; empty before the first.
    last: watch::Sender<Arc<str>>,
    /// Whether somebody asks the nodes.
    asks: Mutex<bool>,
}

impl Live {
    pub(crate) fn new() -> Self {
        Live { last: watch::Sender::new("".into()), asks: Mutex::new(false) }
    }
}

/// The stream of events for one viewer, until he goes, the door closes, or his token is good no more.
pub(crate) fn follow(door: Arc<Door>, headers: HeaderMap) -> Result<Response, Problem> {
    let room = door.streams.clone().try_acquire_owned();
    let room = room.map_err(|_| Problem::busy("as many streams of events are open as may be"))?;
    let heard = listen(&door);
    let closing = door.closing.subscribe();
    let viewer = (door, headers, heard, closing, room);
    let events = stream::unfold(viewer, |mut viewer| async move {
        let (door, headers, heard, closing, _) = &mut viewer;
        tokio::select! { biased;
            _ = closing.wait_for(|closes| *closes) => return None,
            changed = heard.changed() => changed.ok()?,
        }
        guard::grant(&door.tokens, headers, Needs::Token, "").ok()?;
        let event = format!("data: {}\n\n", &**heard.borrow_and_update());
        Some((Ok::<_, Infallible>(event), viewer))
    });
    Ok(([(header::CONTENT_TYPE, "text/event-stream")], Body::from_stream(events)).into_response())
}

/// What is told from now on, and the last that was. The first who listens has the nodes asked.
fn listen(door: &Arc<Door>) -> watch::Receiver<Arc<str>> {
    let mut asks = door.live.asks.lock();
    let mut heard = door.live.last.subscribe();
    if *asks {
        heard.mark_changed();
    } else {
        *asks = true;
        tokio::spawn(ask(door.clone()));
    }
    heard
}

/// Asks the nodes once a second, until nobody listens.
async fn ask(door: Arc<Door>) {
    let mut second = interval(Duration::from_secs(1));
    second.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        second.tick().await;
        let news = news(&door).await;
        let mut asks = door.live.asks.lock();
        if door.live.last.send(news.into()).is_err() {
            *asks = false;
            return;
        }
    }
}
