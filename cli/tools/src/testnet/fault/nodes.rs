//! `atoll testnet fault disk`, `clock` and `certs`: what goes wrong within a node.
//!
//! Disks and clocks are on the node's own list, as links are, with the same times. A certificate is not: it really expires, see
//! `atoll_testnet::certificates`.

use std::str::FromStr;

use atoll_testnet::{FaultError, Home, Node, Selectors, Testnet, certificates};
use clap::{Args, Subcommand};

use super::{How, Named, words::Delay};
use crate::{
    exit::{Exit, Failed},
    output::Format,
    testnet::{lock, messages::line, which},
};

/// What a disk does.
#[derive(Debug, Subcommand)]
pub enum DiskCommand {
    /// There is no room: the node takes no more writes, and serves reads
    #[command(after_help = "\
Example:
  atoll testnet fault disk full n2 --for 30s

A node looks at its disk once a second or so, so it takes a moment until it says that it is read-only.")]
    Full {
        /// Nodes, such as n1,n2 or minority
        #[arg(value_name = "NODES")]
        nodes: Selectors,
        /// So many bytes are free
        #[arg(long, value_name = "BYTES", default_value_t = 0)]
        free: u64,
        #[command(flatten)]
        how: How,
    },
    /// Each fsync takes so much longer; reads are as fast as before
    #[command(after_help = "Example:\n  atoll testnet fault disk slow n2 200ms")]
    Slow {
        /// Nodes, such as n1,n2 or minority
        #[arg(value_name = "NODES")]
        nodes: Selectors,
        /// So much longer
        #[arg(value_name = "TIME")]
        by: Slower,
        #[command(flatten)]
        how: How,
    },
}

/// Whose clock, and how far off.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  atoll testnet fault clock n1 +1h
  atoll testnet fault clock n2 -5m --for 1m

It is the wall clock of the node alone, by which `lww` buckets order writes and values expire; waiting times are measured
as before, and certificates are judged by the machine's.")]
pub struct ClockArgs {
    /// Nodes, such as n1,n2 or minority
    #[arg(value_name = "NODES")]
    pub nodes: Selectors,
    /// +1h: it shows an hour more; -5m: five minutes less
    #[arg(value_name = "+TIME|-TIME", allow_hyphen_values = true)]
    pub off: Off,
    #[command(flatten)]
    pub how: How,
}

/// What becomes of certificates.
#[derive(Debug, Subcommand)]
pub enum CertsCommand {
    /// Let them expire: after some seconds nobody opens a connection with the nodes any more, until they are renewed
    #[command(after_help = "\
Example:
  atoll testnet fault certs expire n1 && atoll testnet fault certs renew n1

The certificate is signed anew for some seconds and then is over, as any would be: connections with the node are refused,
those of operators too. One that began with the certificate before it goes on to the end of that one; it ends when either
side restarts. `heal --all` renews as well.")]
    Expire(CertsArgs),
    /// Sign them again, good for a year; a node that runs takes its new one within seconds
    Renew(CertsArgs),
}

/// Whose certificates.
#[derive(Args, Debug)]
pub struct CertsArgs {
    /// Nodes, such as n1,n2 or minority
    #[arg(value_name = "NODES")]
    nodes: Selectors,
    #[command(flatten)]
    testnet: Named,
}

/// How far a clock is off, in milliseconds; not 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Off(pub i64);

impl FromStr for Off {
    type Err = String;

    fn from_str(text: &str) -> Result<Off, String> {
        let bad = || format!("{text:?} is not how far a clock is off: such as +1h or -5m");
        let (sign, span) = match text.split_at_checked(1) {
            Some(("+", span)) => (1, span),
            Some(("-", span)) => (-1, span),
            Some(_) | None => return Err(bad()),
        };
        let span = humantime::parse_duration(span).map_err(|_| bad())?;
        match i64::try_from(span.as_millis()) {
            Ok(0) | Err(_) => Err(bad()),
            Ok(ms) => Ok(Off(sign * ms)),
        }
    }
}

/// How much longer an fsync takes, in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Slower(pub u32);

impl FromStr for Slower {
    type Err = String;

    fn from_str(text: &str) -> Result<Slower, String> {
        // of the same form as the delay of a link, and a disk has no jitter
        let Delay { delay_ms, jitter_ms } = text.parse()?;
        if jitter_ms == 0 { Ok(Slower(delay_ms)) } else { Err("a disk has no jitter".into()) }
    }
}

impl CertsCommand {
    /// Whose certificates expire.
    ///
    /// # Errors
    /// Nobody's: it renews them.
    pub async fn expiring(self, home: &Home) -> Result<Vec<Node>, Failed> {
        match self {
            CertsCommand::Expire(CertsArgs { nodes, testnet }) => {
                which::choose_words(&testnet.open(home)?, vec![nodes]).await
            }
            CertsCommand::Renew(_) => {
                let hint = "certs expire n1 for 10s: then they are renewed";
                Err(Failed::new(Exit::Refused, "nothing has expired yet").hint(hint))
            }
        }
    }
}

/// `fault certs`.
pub async fn certs(home: &Home, command: CertsCommand, format: Format) -> Result<(), Failed> {
    let (CertsCommand::Expire(args) | CertsCommand::Renew(args)) = &command;
    let testnet = args.testnet.open(home)?;
    let nodes = which::choose_words(&testnet, vec![args.nodes.clone()]).await?;
    let _lock = lock(&testnet).await?;
    let deed = match command {
        CertsCommand::Expire(_) if !testnet.spec().allow_faults => {
            let (testnet, node) = (testnet.name().to_owned(), nodes[0].id);
            return Err(FaultError::NotAllowed { testnet, node }.into());
        }
        CertsCommand::Expire(_) => {
            eprintln!("  signed for some seconds; waiting until they are over");
            certificates::expire(&testnet, &nodes, &mut line).await?;
            "expire"
        }
        CertsCommand::Renew(_) => {
            certificates::renew(&testnet, &nodes, &mut line).await?;
            "renew"
        }
    };
    which::Chosen { testnet, nodes, seed: None }.done(deed, format);
    Ok(())
}

/// Renews what has expired, for `heal --all`.
///
/// # Errors
/// Somebody cannot be renewed.
pub async fn renew_expired(testnet: &Testnet) -> Result<(), Failed> {
    let expired = certificates::expired(testnet)?;
    let mut nodes = testnet.nodes();
    nodes.retain(|node| expired.contains(&node.id));
    if nodes.is_empty() {
        return Ok(());
    }
    Ok(certificates::renew(testnet, &nodes, &mut line).await?)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A sign and a time, both of them.
    #[test]
    fn how_far_a_clock_is_off() {
        for (text, expected) in [
            ("+1h", Some(3_600_000)),
            ("-5m", Some(-300_000)),
            ("+1h30m", Some(5_400_000)),
            ("1h", None),
            ("+", None),
            ("", None),
            ("+0s", None),
            ("--5m", None),
            ("±5m", None),
            ("+5", None),
        ] {
            assert_eq!(text.parse::<Off>().ok().map(|off| off.0), expected, "{text}");
        }
    }
}
