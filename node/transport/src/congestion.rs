//! The choice of a congestion controller. `docs/internals/protocol.md` compares the two.

use std::{str::FromStr, sync::Arc, time::Instant};

use parking_lot::Mutex;
use quinn::congestion::{BbrConfig, Controller, ControllerFactory, CubicConfig};

/// The algorithm that limits the rate at which a connection sends.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum CongestionControl {
    /// CUBIC (RFC 9438), which slows down at every lost packet.
    #[default]
    Cubic,
    /// BBR (Cardwell et al., ACM Queue, 2016), which ignores random loss.
    Bbr,
}

impl FromStr for CongestionControl {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "cubic" => Ok(CongestionControl::Cubic),
            "bbr" => Ok(CongestionControl::Bbr),
            _ => Err(format!("unknown algorithm {text:?}; use cubic or bbr")),
        }
    }
}

/// Creates the controller of each new connection.
#[derive(Default)]
pub(crate) struct Controllers(Mutex<CongestionControl>);

impl Controllers {
    pub(crate) fn select(&self, algorithm: CongestionControl) {
        *self.0.lock() = algorithm;
    }
}

impl ControllerFactory for Controllers {
    fn build(self: Arc<Self>, now: Instant, mtu: u16) -> Box<dyn Controller> {
        match *self.0.lock() {
            CongestionControl::Cubic => Arc::new(CubicConfig::default()).build(now, mtu),
            CongestionControl::Bbr => Arc::new(BbrConfig::default()).build(now, mtu),
        }
    }
}
