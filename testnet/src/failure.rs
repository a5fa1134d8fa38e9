//! Exit codes, messages and hints for the errors of this crate.

use atoll_cli::exit::{Exit, Failed};

use crate::{
    ClaimError, CredentialsError, FaultError, OpenError, SpecError, StartError, UpError,
    certificates::CertificateError, faults::WishError, torture::TortureError,
};

/// What users are told of an error: `?` is enough where a command fails with it.
macro_rules! failed_with {
    ($($error:ty: $failed:expr),+ $(,)?) => {
        $(impl From<$error> for Failed {
            fn from(error: $error) -> Failed {
                $failed(error)
            }
        })+
    };
}

failed_with! {
    OpenError: failed_open,
    UpError: failed_up,
    StartError: |error| failed_start(&error),
}

/// Why there is no testnet now.
pub fn failed_up(error: UpError) -> Failed {
    let what = error.to_string();
    match error {
        UpError::Home(error) => error.into(),
        UpError::Spec(error) => failed_asked(&error),
        UpError::Open(error) => failed_open(error),
        UpError::Start(error) => failed_start(&error),
        UpError::File(error) => error.into(),
        UpError::Claim(error) => {
            let failed = Failed::refused(what);
            match error {
                ClaimError::LivesElsewhere { .. } => {
                    failed.hint("leave out --dir, or choose another --name")
                }
                ClaimError::NotEmpty { .. } => {
                    failed.hint("a folder that is empty or does not exist")
                }
                ClaimError::Other { name, .. } => failed.hint(format!("--name {name}")),
                ClaimError::Spec(error) => failed_asked(&error),
                ClaimError::Home(error) => error.into(),
                ClaimError::File(error) => error.into(),
            }
        }
        UpError::Headless { .. } => Failed::refused(what).hint(
            "put that file back from where the folder was copied, or restore a backup under another name: atoll cluster restore --help",
        ),
        UpError::NoPorts(_) => Failed::refused(what).hint("a lower --base-port"),
        UpError::PortTaken { port, .. } => Failed::new(Exit::Other, what).hint(format!(
            "find out who has it and end it: ss -ulnp 'sport = :{port}'"
        )),
        UpError::RunsWithoutFaults { name } => Failed::refused(what).hint(format!(
            "atoll testnet down {name}, then up with --allow-faults: its data is kept"
        )),
        UpError::Greeting { .. } => {
            Failed::new(Exit::Other, what).hint(
                "what the nodes say: atoll testnet logs; what is broken on purpose: atoll testnet fault ls",
            )
        }
        UpError::Credentials(error) => failed_credentials(&error),
        UpError::Interrupted => interrupted(),
    }
}

/// Why nodes did not become ready: which one, how it ended, what it said last, where the rest is.
pub fn failed_start(error: &StartError) -> Failed {
    let exit = match error {
        StartError::Interrupted => return interrupted(),
        // the node's own exit codes say the same as ours
        StartError::Exited { status, .. } => match status.code() {
            Some(2) => Exit::Refused,
            Some(10) => Exit::StorageFailed,
            Some(12) => Exit::Removed,
            Some(_) | None => Exit::Other,
        },
        StartError::Format(_) => {
            let hint = "to discard this testnet and its data: atoll testnet down --remove";
            return Failed::refused(error).hint(hint);
        }
        StartError::NoMembers { .. } => {
            return Failed::new(Exit::Removed, error.to_string()).hint("atoll testnet add");
        }
        StartError::Spawn { .. }
        | StartError::Silent { .. }
        | StartError::Probe(_)
        | StartError::Open(_)
        | StartError::File(_) => Exit::Other,
    };
    let mut what = error.to_string();
    if let Some((last_lines, log)) = error.log() {
        if last_lines.is_empty() {
            what.push_str("\n  it has written nothing");
        }
        for line in last_lines {
            what.push_str(&format!("\n  | {line}"));
        }
        what.push_str(&format!("\n  its log: {}", log.display()));
        what.push_str("\n  nothing that was started with it is left running");
    }
    Failed::new(exit, what)
}

/// What a node needs could not be written.
pub fn failed_credentials(error: &CredentialsError) -> Failed {
    Failed::new(Exit::Other, error.to_string())
}

/// A testnet that cannot be used.
pub fn failed_open(error: OpenError) -> Failed {
    let what = error.to_string();
    match error {
        OpenError::Home(error) => error.into(),
        OpenError::Spec(error) => failed_asked(&error),
        OpenError::File(error) => error.into(),
        OpenError::NoNode { .. } => Failed::refused(what),
        OpenError::Busy { .. } => Failed::new(Exit::Other, what).hint("again when that is done"),
    }
}

fn failed_asked(error: &SpecError) -> Failed {
    Failed::refused(error).hint_if(error.hint())
}

fn interrupted() -> Failed {
    Failed::new(Exit::Interrupted, "interrupted; nothing that was started is left running")
}

impl From<FaultError> for Failed {
    fn from(error: FaultError) -> Failed {
        let what = error.to_string();
        match error {
            FaultError::NotAllowed { testnet, .. } => {
                let up = format!("atoll testnet up --name {testnet} --allow-faults");
                let hint = format!("atoll testnet down {testnet}, then {up}: its data is kept");
                Failed::new(Exit::Refused, what).hint(hint)
            }
            FaultError::Wish(wish) => {
                let hint = match wish {
                    WishError::TwoGroups(_) | WishError::OneGroup => {
                        "groups such as n1,n2 n3; nodes that are not named are one group more"
                    }
                    WishError::TooFew { .. } => "atoll testnet add",
                    WishError::Unknown(_) | WishError::Same(_) | WishError::TooManyNodes(_) => {
                        return Failed::new(Exit::Refused, what);
                    }
                };
                Failed::new(Exit::Refused, what).hint(hint)
            }
            FaultError::List { .. } => Failed::new(Exit::Refused, what),
            FaultError::Malformed { .. } => {
                Failed::new(Exit::Refused, what).hint("correct or remove the file")
            }
            FaultError::Unheard { node, .. } => Failed::new(Exit::Other, what)
                .hint(format!("atoll testnet logs {node}; atoll testnet kill {node} if it hangs")),
            FaultError::Untold { .. } => {
                let hint = "atoll testnet fault ls shows what is so; then again";
                Failed::new(Exit::Other, what).hint(hint)
            }
            FaultError::Probe(_) | FaultError::File(_) => Failed::new(Exit::Other, what),
        }
    }
}

impl From<CertificateError> for Failed {
    fn from(error: CertificateError) -> Failed {
        let what = error.to_string();
        match error {
            CertificateError::NoAuthority { .. } => {
                Failed::new(Exit::Refused, what).hint("atoll testnet down && atoll testnet up")
            }
            CertificateError::Paused { node } => {
                Failed::new(Exit::Refused, what).hint(format!("atoll testnet resume {node}"))
            }
            CertificateError::NotTaken { node, .. } | CertificateError::StillAnswers { node } => {
                Failed::new(Exit::Other, what).hint(format!("atoll testnet logs {node}"))
            }
            CertificateError::File(_)
            | CertificateError::Authority(_)
            | CertificateError::Identity(_)
            | CertificateError::Probe(_) => Failed::new(Exit::Other, what),
        }
    }
}

impl From<TortureError> for Failed {
    fn from(error: TortureError) -> Failed {
        match error {
            TortureError::Start(error) => Failed { exit: Exit::Degraded, ..error.into() },
            TortureError::Open(error) => error.into(),
            TortureError::File(error) => error.into(),
            TortureError::Fault(error) => error.into(),
            TortureError::Well(_) => Failed::new(Exit::Other, error.to_string()),
        }
    }
}
