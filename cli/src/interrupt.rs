//! Waiting for the signals that ask a command to stop.

use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::exit::{Exit, Failed, Result};

/// Ctrl-C, SIGTERM, or the end of the terminal. From the moment it is expected none of them ends us by itself.
pub struct Interrupt {
    signals: [Signal; 3],
}

impl Interrupt {
    /// Begins to listen.
    pub fn expect() -> Result<Interrupt> {
        let listen = |kind| {
            let failed =
                |error| Failed::new(Exit::Other, format!("cannot listen for Ctrl-C: {error}"));
            signal(kind).map_err(failed)
        };
        let signals = [
            listen(SignalKind::interrupt())?,
            listen(SignalKind::terminate())?,
            listen(SignalKind::hangup())?,
        ];
        Ok(Interrupt { signals })
    }

    /// Waits for one of them.
    pub async fn comes(mut self) {
        self.next().await;
    }

    /// Waits for the next of them.
    pub async fn next(&mut self) {
        let [interrupt, terminate, hangup] = &mut self.signals;
        tokio::select! { biased;
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
            _ = hangup.recv() => {}
        }
    }
}
