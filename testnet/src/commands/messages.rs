//! Formats testnet progress events.

use std::time::Duration;

use crate::TestnetEvent;

/// Prints an event to stderr. Stdout is reserved for the command's result.
pub fn print_event(event: TestnetEvent) {
    eprintln!("{}", format_event(&event));
}

/// Formats an event as one line.
pub fn format_event(event: &TestnetEvent) -> String {
    match event {
        TestnetEvent::WaitingForLock => {
            "waiting for another command that is starting or stopping this testnet".to_owned()
        }
        TestnetEvent::StillStarting => "  waiting for nodes that are still starting".to_owned(),
        TestnetEvent::Warning(warning) => format!("\x1b[33mwarning\x1b[0m: {warning}"),
        TestnetEvent::SmokeCheckFailed { reason } => {
            format!(
                "\x1b[33mwarning\x1b[0m: the nodes are running, but the test put and get failed: \
                 {reason}"
            )
        }
        TestnetEvent::Created { dir, first_port, nodes } => {
            let ports = match u32::from(*first_port) + nodes - 1 {
                last_port if *nodes > 1 => format!("UDP ports {first_port} to {last_port}"),
                _ => format!("UDP port {first_port}"),
            };
            format!("created {} with {ports}", dir.display())
        }
        TestnetEvent::PortTaken { port } => {
            format!("  port {port} is now in use; trying the next block of ports")
        }
        TestnetEvent::Registered { node, address, zone } => {
            format!("  {node:<3} registered at {address}, zone {zone}")
        }
        TestnetEvent::Ready { node, after: Some(after) } => {
            format!("  {node:<3} \x1b[32mready\x1b[0m after {}", ms(*after))
        }
        TestnetEvent::Ready { node, after: None } => {
            format!("  {node:<3} \x1b[32mready\x1b[0m, already running")
        }
        TestnetEvent::Resumed { node } => format!("  {node:<3} resumed"),
        TestnetEvent::NotPaused { node } => format!("  {node:<3} was not paused"),
        TestnetEvent::Paused { node } => format!("  {node:<3} paused"),
        TestnetEvent::Stopped { node, after } => {
            format!("  {node:<3} stopped after {}", ms(*after))
        }
        TestnetEvent::KilledAfterStop { node, after } => {
            format!("  {node:<3} killed: it did not stop within {}", ms(*after))
        }
        TestnetEvent::Killed { node } => format!("  {node:<3} killed"),
        TestnetEvent::Wiped { node } => format!("  {node:<3} wiped: its data was deleted"),
        TestnetEvent::CertificateExpired { node } => {
            format!("  {node:<3} now uses an expired certificate")
        }
        TestnetEvent::CertificateRenewed { node } => {
            format!("  {node:<3} now uses a valid certificate")
        }
        TestnetEvent::LeftRing { node, dir } => format!(
            "  {node:<3} has left the ring and was not started; its files are kept in {}",
            dir.display()
        ),
        TestnetEvent::NotRunning { node } => format!("  {node:<3} was not running"),
        TestnetEvent::Removed { dir } => format!("  removed {}", dir.display()),
    }
}

/// Formats a count with the singular or plural form of its noun.
pub fn plural(number: u32, singular: &str, plural_form: &str) -> String {
    format!("{number} {}", if number == 1 { singular } else { plural_form })
}

/// Formats a duration in milliseconds, with one decimal below 10 ms.
pub fn ms(time: Duration) -> String {
    if time < Duration::from_millis(10) {
        format!("{:.1} ms", time.as_secs_f64() * 1000.0)
    } else {
        format!("{} ms", time.as_millis())
    }
}
