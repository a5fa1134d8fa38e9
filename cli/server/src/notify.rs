//! Notifications to systemd, as specified in `sd_notify(3)`.

use std::{
    env,
    ffi::OsStr,
    io,
    os::unix::{
        ffi::OsStrExt as _,
        net::{SocketAddr, UnixDatagram},
    },
    time::Duration,
};

/// The time for which a notification may wait for a service manager whose queue is full.
const SEND_TIMEOUT: Duration = Duration::from_secs(1);

/// Sends notifications to the service manager. The default has none, and discards them.
#[derive(Default)]
pub(crate) struct Notifier {
    manager: Option<(UnixDatagram, SocketAddr)>,
    pub(crate) watchdog_timeout: Option<Duration>,
}

impl Notifier {
    /// Reads `NOTIFY_SOCKET`, `WATCHDOG_USEC` and `WATCHDOG_PID`.
    pub(crate) fn from_env() -> Notifier {
        let Some(name) = env::var_os("NOTIFY_SOCKET").filter(|name| !name.is_empty()) else {
            return Notifier::default();
        };
        let manager = open(&name).inspect_err(|error| {
            tracing::warn!(socket = %name.display(), %error, "cannot use NOTIFY_SOCKET");
        });
        let number = |variable| env::var(variable).ok()?.parse::<u64>().ok();
        let is_own = number("WATCHDOG_PID").is_none_or(|pid| pid == u64::from(std::process::id()));
        let micros = number("WATCHDOG_USEC").filter(|micros| is_own && *micros > 0);
        Notifier { manager: manager.ok(), watchdog_timeout: micros.map(Duration::from_micros) }
    }

    /// Sends assignments, one per line. A failure is only logged.
    pub(crate) fn send(&self, assignments: &str) {
        if let Some((socket, address)) = &self.manager
            && let Err(error) = socket.send_to_addr(assignments.as_bytes(), address)
        {
            tracing::warn!(%error, "cannot notify the service manager");
        }
    }
}

/// Returns a socket and the address of the given name: a path, or an abstract name after `@`.
fn open(name: &OsStr) -> io::Result<(UnixDatagram, SocketAddr)> {
    let address = match name.as_bytes() {
        #[cfg(target_os = "linux")]
        [b'@', name @ ..] => {
            use std::os::linux::net::SocketAddrExt as _;
            SocketAddr::from_abstract_name(name)?
        }
        _ => SocketAddr::from_pathname(name)?,
    };
    let socket = UnixDatagram::unbound()?;
    socket.set_write_timeout(Some(SEND_TIMEOUT))?;
    Ok((socket, address))
}
