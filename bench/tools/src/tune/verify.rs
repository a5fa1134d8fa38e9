//! `atoll tune --verify`: measures the recommended setting, and on a testnet repeats that during
//! each failure that the goals name.

use std::time::Duration;

use atoll_advice::Condition;
use atoll_bench::{FaultEdge, TuneReport, TuneSettings, Verification};
use atoll_cli::terminal::interrupt::Interrupt;
use atoll_client::Profile;
use tokio::time::sleep;

use crate::{
    Context,
    bench::{
        check_dropped,
        timed_faults::{RunFaults, TimedFault, delay_of_links},
        to_cli_error,
    },
    exit::{CliError, CliResult},
    output,
};

/// The time in which the nodes notice a failure. The goals apply to the state after it.
const DETECTION: Duration = Duration::from_secs(3);

/// The time into its measurement at which a node returns.
const RETURN_AFTER: Duration = Duration::from_secs(3);

/// Adds the measurements to the report. The testnet is restored however they end.
pub async fn verify(
    report: &mut TuneReport,
    settings: &TuneSettings,
    profile: &Profile,
    cx: &Context,
    interrupt: &mut Interrupt,
) -> CliResult {
    let Some(best) = report.advice.best.clone() else { return Ok(()) };
    let delay_ms = delay_of_links(cx.cluster()).await.filter(|_| report.down.is_empty());
    let named = best.conditions.keys().filter(|it| settings.goals.during.contains(**it));
    let faults = Vec::from_iter(named.filter_map(|it| Some((*it, fault(*it, report, delay_ms?)?))));
    let mut verification =
        Verification::prepare(settings, best, profile).await.map_err(to_cli_error)?;
    let measure_all = async {
        verification.measure(Condition::Healthy, interrupt.next()).await.map_err(to_cli_error)?;
        for (condition, fault) in faults {
            eprintln!("{}", output::dim(format!("measuring with the fault `{fault}`")));
            let timed =
                format!("at 0s {fault}").parse::<TimedFault>().map_err(CliError::refused)?;
            let injected = RunFaults::prepare(cx.cluster(), &[timed]).await?;
            let measure = async {
                injected.apply_edge(0, FaultEdge::Begin).await.map_err(CliError::refused)?;
                sleep(DETECTION).await;
                let restart = async {
                    if condition != Condition::Returned {
                        return Ok(());
                    }
                    sleep(RETURN_AFTER).await;
                    injected.undo().await
                };
                let (measured, restarted) =
                    tokio::join!(verification.measure(condition, interrupt.next()), restart);
                measured.map_err(to_cli_error).and(restarted)
            };
            let measured = measure.await;
            injected.undo().await.and(measured)?;
        }
        CliResult::Ok(())
    };
    let measured = measure_all.await;
    (report.verification, report.remaining_buckets) = verification.finish().await;
    measured.inspect_err(|_| drop(check_dropped(&report.remaining_buckets)))
}

/// Returns the fault that produces a condition, on a testnet whose links have this delay.
fn fault(condition: Condition, report: &TuneReport, delay_ms: u32) -> Option<String> {
    let goals = &report.advice.goals;
    let node = report.nodes_to_fail.first()?;
    let down = report.nodes_to_fail.iter().take(goals.nodes_down().into());
    Some(match condition {
        Condition::Healthy => return None,
        Condition::Slow => format!("slow {node} {}ms", delay_ms.saturating_add(goals.slow_by_ms)),
        Condition::Down => format!("kill {}", output::strings(down).join(",")),
        Condition::Returned => format!("kill {node}"),
        Condition::Isolated => format!("isolate {node}"),
        Condition::WanCut => format!("isolate {}", report.read_from?),
    })
}
