//! Events as lines, errors as words with what to do about them.

use std::time::Duration;

use atoll_testnet::Event;

/// One line per event, on stderr: what a command prints on stdout is its result.
pub fn line(event: Event) {
    eprintln!("{}", words(&event));
}

/// An event as a line.
pub fn words(event: &Event) -> String {
    match event {
        Event::Warning(warning) => format!("\x1b[33mwarning\x1b[0m: {warning}"),
        Event::NotGreeted { reason } => {
            format!(
                "\x1b[33mwarning\x1b[0m: the nodes run, but the first put and get failed: {reason}"
            )
        }
        Event::Created { folder, first_port, nodes } => {
            let ports = match u32::from(*first_port) + nodes - 1 {
                last_port if *nodes > 1 => format!("UDP ports {first_port} to {last_port}"),
                _ => format!("UDP port {first_port}"),
            };
            format!("made {} with {ports}", folder.display())
        }
        Event::PortTaken { port } => {
            format!("  port {port} was taken meanwhile; trying the next ones")
        }
        Event::Registered { node, address, zone } => {
            format!("  {node:<3} registered at {address}, zone {zone}")
        }
        Event::Ready { node, after: Some(after) } => {
            format!("  {node:<3} \x1b[32mready\x1b[0m after {}", ms(*after))
        }
        Event::Ready { node, after: None } => {
            format!("  {node:<3} \x1b[32mready\x1b[0m, ran already")
        }
        Event::Resumed { node } => format!("  {node:<3} goes on"),
        Event::NotPaused { node } => format!("  {node:<3} was not paused"),
        Event::Paused { node } => format!("  {node:<3} paused"),
        Event::Stopped { node, after } => {
            format!("  {node:<3} stopped after {}", ms(*after))
        }
        Event::KilledAfterStop { node, after } => {
            format!("  {node:<3} killed: it did not end within {}", ms(*after))
        }
        Event::Killed { node } => format!("  {node:<3} killed"),
        Event::Wiped { node } => format!("  {node:<3} wiped: its data is gone"),
        Event::CertificateExpired { node } => {
            format!("  {node:<3} shows a certificate that has expired")
        }
        Event::CertificateRenewed { node } => {
            format!("  {node:<3} has a certificate that is good")
        }
        Event::NoMember { node, folder } => format!(
            "  {node:<3} is no member of the ring any more and is not started; its files stay in {} until you remove them",
            folder.display()
        ),
        Event::NotRunning { node } => format!("  {node:<3} was not running"),
        Event::Removed { folder } => format!("  removed {}", folder.display()),
    }
}

/// Formats a count with the singular or plural form of its noun.
pub fn plural(number: u32, one: &str, more: &str) -> String {
    format!("{number} {}", if number == 1 { one } else { more })
}

/// A time as people compare it.
pub fn ms(time: Duration) -> String {
    if time < Duration::from_millis(10) {
        format!("{:.1} ms", time.as_secs_f64() * 1000.0)
    } else {
        format!("{} ms", time.as_millis())
    }
}
