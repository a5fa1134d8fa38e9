//! Resolves the `--target` options of `atoll bench run`.

use std::time::Duration;

use atoll_bench::{
    RunSettings,
    target::{CONNECTORS, Connector, Route, Target},
};

use super::timed_faults::active_faults;
use crate::{
    exit::{CliError, CliResult, Exit},
    request,
};

/// The time limit for connecting. Cassandra must also agree on its tables in this time.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);

/// A target that is ready for a run.
pub struct Contender {
    pub name: String,
    pub settings: RunSettings,
    pub route: Route,
    /// The faults of its testnet.
    pub conditions: Vec<String>,
}

impl Contender {
    /// Applies the parameters of a target to the settings, and connects to it.
    pub async fn connect(
        text: &str,
        mut settings: RunSettings,
        cluster: Option<&str>,
        stores: &[(&str, Connector)],
    ) -> CliResult<Contender> {
        let mut target: Target = text.parse().map_err(CliError::refused)?;
        let name = target.take("name").map_err(CliError::refused)?.unwrap_or(target.label.clone());
        apply_parameters(&mut target, &mut settings).map_err(CliError::refused)?;
        settings.check().map_err(CliError::refused)?;
        let own_cluster: Option<String> = target.take("cluster").map_err(CliError::refused)?;
        let cluster = own_cluster.as_deref().or(cluster);
        let scheme = target.url.scheme();
        let (route, conditions) = match CONNECTORS.iter().chain(stores).find(|it| it.0 == scheme) {
            Some((_, connect)) => {
                atoll_transport::https::install_default_provider();
                let connected =
                    tokio::time::timeout(CONNECT_TIMEOUT, connect(&mut target, &settings)).await;
                let driver =
                    connected.unwrap_or_else(|elapsed| Err(elapsed.into())).map_err(|error| {
                        CliError::new(
                            Exit::CannotConnect,
                            format!("cannot use {}: {error}", target.label),
                        )
                    })?;
                let is_local = matches!(target.url.host_str(), Some("127.0.0.1" | "localhost"));
                let conditions = if is_local && driver.describe().is_gateway {
                    active_faults(cluster).await
                } else {
                    Vec::new()
                };
                (Route::Driven(driver), conditions)
            }
            None if scheme == "atoll" && target.url.path().is_empty() && !target.url.has_host() => {
                (Route::Native(Box::new(request::profile(cluster)?)), active_faults(cluster).await)
            }
            None => {
                return Err(CliError::refused(format!("unknown kind of target: {}", target.label)).hint(
                    "use atoll, http://HOST:PORT or redis://HOST:PORT; `atoll-peers bench run` also \
                     takes cql:// and etcd://",
                ));
            }
        };
        target.finish().map_err(CliError::refused)?;
        Ok(Contender { name, settings, route, conditions })
    }
}

/// Applies the parameters that every target takes.
fn apply_parameters(target: &mut Target, run: &mut RunSettings) -> Result<(), String> {
    let quorum = &mut run.quorum;
    for (name, level) in [("r", &mut quorum.r), ("w", &mut quorum.w), ("dw", &mut quorum.dw)] {
        *level = target.take(name)?.or(*level);
    }
    quorum.n = target.take("n")?.or(quorum.n);
    quorum.sloppy = target.take("strict")?.map(|strict: bool| !strict).or(quorum.sloppy);
    run.shape.kind = target.take("kind")?.or(run.shape.kind);
    run.bucket = target.take("bucket")?.or(run.bucket.take());
    run.warmup = target.take::<humantime::Duration>("warmup")?.map_or(run.warmup, Into::into);
    Ok(())
}
