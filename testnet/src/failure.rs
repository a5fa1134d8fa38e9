//! Exit codes, messages and hints for the errors of this crate.

use atoll_cli::exit::{CliError, Exit};

use crate::{
    ClaimError, FaultError, SpecError, StartError, TestnetCredentialsError, TestnetOpenError,
    UpError, certificates::CertificateError, faults::LinkPlanError, torture::TortureError,
};

/// Implements the conversion of errors into CLI failures, so that commands can use `?`.
macro_rules! failed_with {
    ($($error:ty: $failed:expr),+ $(,)?) => {
        $(impl From<$error> for CliError {
            fn from(error: $error) -> CliError {
                $failed(error)
            }
        })+
    };
}

failed_with! {
    TestnetOpenError: open_error,
    UpError: up_error,
    StartError: |error| start_error(&error),
}

/// Converts an error from `up` into a CLI failure.
pub fn up_error(error: UpError) -> CliError {
    let message = error.to_string();
    match error {
        UpError::StateDir(error) => error.into(),
        UpError::Spec(error) => spec_error(&error),
        UpError::Open(error) => open_error(error),
        UpError::Start(error) => start_error(&error),
        UpError::File(error) => error.into(),
        UpError::Claim(error) => {
            let failed = CliError::refused(message);
            match error {
                ClaimError::DirMismatch { .. } => {
                    failed.hint("leave out --dir, or choose another --name")
                }
                ClaimError::NotEmpty { .. } => {
                    failed.hint("choose a directory that is empty or does not exist")
                }
                ClaimError::OtherTestnet { name, .. } => failed.hint(format!("--name {name}")),
                ClaimError::Spec(error) => spec_error(&error),
                ClaimError::StateDir(error) => error.into(),
                ClaimError::File(error) => error.into(),
            }
        }
        UpError::MissingSpec { .. } => CliError::refused(message).hint(
            "restore that file from the original directory, or restore a backup under another \
             name: atoll cluster restore --help",
        ),
        UpError::NoPorts(_) => CliError::refused(message).hint("use a lower --base-port"),
        UpError::PortTaken { port, .. } => CliError::new(Exit::Other, message).hint(format!(
            "find and stop the process that uses the port: ss -ulnp 'sport = :{port}'"
        )),
        UpError::RunsWithoutFaults { name } => CliError::refused(message).hint(format!(
            "atoll testnet down {name}, then up with --allow-faults: its data is kept"
        )),
        UpError::SmokeCheck { .. } => CliError::new(Exit::Other, message).hint(
            "check the logs with `atoll testnet logs` and the active faults with `atoll testnet \
             fault ls`",
        ),
        UpError::Credentials(error) => credentials_error(&error),
        UpError::Interrupted => interrupted(),
    }
}

/// Converts a start error into a CLI failure that includes the node's last log lines and log path.
pub fn start_error(error: &StartError) -> CliError {
    let exit = match error {
        StartError::Interrupted => return interrupted(),
        // The node uses the same exit codes as the CLI.
        StartError::Exited { status, .. } => match status.code() {
            Some(2) => Exit::Refused,
            Some(10) => Exit::StorageFailed,
            Some(12) => Exit::Removed,
            Some(_) | None => Exit::Other,
        },
        StartError::Format(_) => {
            let hint = "to discard this testnet and its data: atoll testnet down --remove";
            return CliError::refused(error).hint(hint);
        }
        StartError::NoMembers { .. } => {
            return CliError::new(Exit::Removed, error.to_string()).hint("atoll testnet add");
        }
        StartError::Spawn { .. }
        | StartError::Timeout { .. }
        | StartError::Probe(_)
        | StartError::Open(_)
        | StartError::File(_) => Exit::Other,
    };
    let mut message = error.to_string();
    if let Some((last_lines, log)) = error.log() {
        if last_lines.is_empty() {
            message.push_str("\n  its log is empty");
        }
        for line in last_lines {
            message.push_str(&format!("\n  | {line}"));
        }
        message.push_str(&format!("\n  its log: {}", log.display()));
        message.push_str("\n  all nodes started by this command were stopped");
    }
    CliError::new(exit, message)
}

/// Converts a credentials error into a CLI failure.
pub fn credentials_error(error: &TestnetCredentialsError) -> CliError {
    CliError::new(Exit::Other, error.to_string())
}

/// Converts an error from opening a testnet into a CLI failure.
pub fn open_error(error: TestnetOpenError) -> CliError {
    let message = error.to_string();
    match error {
        TestnetOpenError::StateDir(error) => error.into(),
        TestnetOpenError::Spec(error) => spec_error(&error),
        TestnetOpenError::File(error) => error.into(),
        TestnetOpenError::NoNode { .. } => CliError::refused(message),
        TestnetOpenError::Busy { .. } => {
            CliError::new(Exit::Other, message).hint("retry when the other command has finished")
        }
    }
}

fn spec_error(error: &SpecError) -> CliError {
    CliError::refused(error).hint_if(error.hint())
}

fn interrupted() -> CliError {
    CliError::new(Exit::Interrupted, "interrupted; all nodes started by this command were stopped")
}

impl From<FaultError> for CliError {
    fn from(error: FaultError) -> CliError {
        let message = error.to_string();
        match error {
            FaultError::NotAllowed { testnet, .. } => {
                let up = format!("atoll testnet up --name {testnet} --allow-faults");
                let hint = format!("atoll testnet down {testnet}, then {up}: its data is kept");
                CliError::new(Exit::Refused, message).hint(hint)
            }
            FaultError::Plan(plan_error) => {
                let hint = match plan_error {
                    LinkPlanError::InSeveralGroups(_) | LinkPlanError::OneGroup => {
                        "give groups such as n1,n2 n3; all other nodes form one more group"
                    }
                    LinkPlanError::TooFew { .. } => "atoll testnet add",
                    LinkPlanError::Unknown(_)
                    | LinkPlanError::SelfLink(_)
                    | LinkPlanError::TooManyGroups(_) => {
                        return CliError::new(Exit::Refused, message);
                    }
                };
                CliError::new(Exit::Refused, message).hint(hint)
            }
            FaultError::List { .. } => CliError::new(Exit::Refused, message),
            FaultError::Malformed { .. } => {
                CliError::new(Exit::Refused, message).hint("correct or remove the file")
            }
            FaultError::ReadFailed { node, .. } => CliError::new(Exit::Other, message)
                .hint(format!("atoll testnet logs {node}; atoll testnet kill {node} if it hangs")),
            FaultError::UpdateFailed { .. } => {
                let hint = "check the active faults with `atoll testnet fault ls`, then retry";
                CliError::new(Exit::Other, message).hint(hint)
            }
            FaultError::Probe(_) | FaultError::File(_) => CliError::new(Exit::Other, message),
        }
    }
}

impl From<CertificateError> for CliError {
    fn from(error: CertificateError) -> CliError {
        let message = error.to_string();
        match error {
            CertificateError::NoAuthority { .. } => {
                CliError::new(Exit::Refused, message).hint("atoll testnet down && atoll testnet up")
            }
            CertificateError::Paused { node } => {
                CliError::new(Exit::Refused, message).hint(format!("atoll testnet resume {node}"))
            }
            CertificateError::NotLoaded { node, .. }
            | CertificateError::StillReachable { node } => {
                CliError::new(Exit::Other, message).hint(format!("atoll testnet logs {node}"))
            }
            CertificateError::File(_)
            | CertificateError::Authority(_)
            | CertificateError::Identity(_)
            | CertificateError::Probe(_) => CliError::new(Exit::Other, message),
        }
    }
}

impl From<TortureError> for CliError {
    fn from(error: TortureError) -> CliError {
        match error {
            TortureError::Start(error) => CliError { exit: Exit::Degraded, ..error.into() },
            TortureError::Open(error) => error.into(),
            TortureError::File(error) => error.into(),
            TortureError::Fault(error) => error.into(),
            TortureError::Readiness(_) => CliError::new(Exit::Other, error.to_string()),
        }
    }
}
