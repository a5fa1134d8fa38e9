//! Provides the testnet for a scenario: either a dedicated one or an existing one.
//!
//! A dedicated testnet is ephemeral and is named `scenario-NAME`. It is the default testnet during
//! the run, so the printed commands also work in another terminal. An existing testnet is left with
//! all nodes running and all faults healed.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use atoll_testnet::{
    Launcher, SpecOverrides, StateDir, Testnet, TestnetNodeState, faults, scenario::Scenario,
    start, stop,
};
use atoll_wire::FaultList;

use crate::{
    exit::{CliError, Exit},
    testnet::{fault::heal_all, launcher, messages::plural, up::Interrupt},
};

/// The testnet that a scenario runs on, with all nodes ready.
pub struct ScenarioTestbed {
    state_dir: StateDir,
    testnet: Testnet,
    launcher: Launcher,
    dir: PathBuf,
    is_dedicated: bool,
    /// The default testnet before the scenario started.
    previous_current: Option<String>,
}

/// The parts of a testbed that are kept after the scenario.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TestbedRetention {
    /// Remove everything.
    Nothing,
    /// Stop the nodes but keep the files for debugging.
    Files,
    /// Leave the testnet running.
    Everything,
}

impl ScenarioTestbed {
    /// Creates a dedicated testnet, or opens the existing testnet named by `on`.
    pub async fn prepare(
        state_dir: &StateDir,
        scenario: &Scenario,
        on: Option<&str>,
        base_port: Option<u16>,
        interrupt: Interrupt,
    ) -> Result<ScenarioTestbed, CliError> {
        let launcher = launcher()?;
        let previous_current = state_dir.current()?;
        let name = match on {
            Some(name) => name.to_owned(),
            None => format!("scenario-{}", scenario.name),
        };
        let existing = match on {
            Some(name) => Some(open_existing(state_dir, name, scenario).await?),
            None => {
                check_free(state_dir, &name)?;
                None
            }
        };
        let dir = state_dir.path().join("scenarios").join(&name);
        let created = clear(&dir).and_then(|()| fs::create_dir_all(&dir));
        created.map_err(|error| {
            CliError::new(Exit::Other, format!("cannot create {}: {error}", dir.display()))
        })?;
        let is_dedicated = existing.is_none();
        let testnet = match existing {
            Some(testnet) => testnet,
            None => {
                create_dedicated(state_dir, &launcher, scenario, name, base_port, interrupt).await?
            }
        };
        Ok(ScenarioTestbed {
            state_dir: state_dir.clone(),
            testnet,
            launcher,
            dir,
            is_dedicated,
            previous_current,
        })
    }

    /// Returns the name of the testnet.
    pub fn name(&self) -> &str {
        self.testnet.name()
    }

    /// Returns the working directory of the scenario's commands, which also holds their output.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns true if the testnet was created for this scenario.
    pub fn is_dedicated(&self) -> bool {
        self.is_dedicated
    }

    /// Returns the number of nodes.
    pub fn nodes(&self) -> usize {
        self.testnet.nodes().len()
    }

    /// Returns the path of the `atoll` executable.
    pub fn program(&self) -> &Path {
        &self.launcher.program
    }

    /// Returns the environment variables for the scenario's commands.
    pub fn environment(&self) -> Vec<(&'static str, String)> {
        vec![
            ("ATOLL_HOME", self.state_dir.path().display().to_string()),
            ("ATOLL_CLUSTER", self.name().to_owned()),
        ]
    }

    /// Cleans up a dedicated testnet according to `retention`, or restores an existing one to
    /// health.
    pub async fn tear_down(self, retention: TestbedRetention) -> Result<(), CliError> {
        let testnet = Testnet::open(&self.state_dir, Some(self.name()))?;
        if !self.is_dedicated {
            self.restore(&testnet).await?;
        } else {
            match retention {
                TestbedRetention::Everything => return Ok(()),
                TestbedRetention::Files => {
                    let _lock = testnet.lock(self.launcher.lock_timeout()).await?;
                    stop::stop(testnet.nodes(), self.launcher.stop_timeout, &mut |_| {}).await?;
                }
                TestbedRetention::Nothing => {
                    atoll_testnet::down(
                        &self.state_dir,
                        &self.launcher,
                        &testnet,
                        true,
                        &mut |_| {},
                    )
                    .await?;
                }
            }
            let previous_current = self.previous_current.as_deref();
            self.state_dir.restore_current(self.name(), previous_current)?;
        }
        if retention == TestbedRetention::Nothing {
            // Best effort: the files are no longer needed.
            let _ = clear(&self.dir);
        }
        Ok(())
    }

    /// Heals all faults and starts all nodes.
    async fn restore(&self, testnet: &Testnet) -> Result<(), CliError> {
        let _lock = testnet.lock(self.launcher.lock_timeout()).await?;
        if testnet.spec().allow_faults {
            heal_all(testnet).await?;
        }
        let never = std::future::pending();
        Ok(start::start(testnet, &self.launcher, testnet.nodes(), never, &mut |_| {}).await?)
    }
}

fn clear(dir: &Path) -> io::Result<()> {
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Fails if the scenario's testnet is already running.
fn check_free(state_dir: &StateDir, name: &str) -> Result<(), CliError> {
    let exists = state_dir.names()?.iter().any(|exists| exists == name);
    if !exists || !Testnet::open(state_dir, Some(name))?.is_running()? {
        return Ok(());
    }
    let message = format!(
        "testnet {name} is already running: the scenario is in progress elsewhere or was run with \
         --keep"
    );
    Err(CliError::new(Exit::Refused, message).hint(format!("atoll testnet down {name}")))
}

async fn create_dedicated(
    state_dir: &StateDir,
    launcher: &Launcher,
    scenario: &Scenario,
    name: String,
    base_port: Option<u16>,
    interrupt: Interrupt,
) -> Result<Testnet, CliError> {
    let overrides = SpecOverrides {
        name: Some(name),
        nodes: Some(scenario.requirements.nodes),
        datacenters: scenario.requirements.datacenters.clone(),
        rtt: scenario.requirements.rtt.clone(),
        zones: Some(scenario.requirements.zones),
        replicas: Some(scenario.requirements.replicas),
        partitions: Some(scenario.requirements.partitions),
        base_port,
        dir: None,
        ephemeral: true,
        allow_faults: scenario.requirements.faults,
        unverified_start: None,
    };
    let up =
        atoll_testnet::up(state_dir, launcher, &overrides, interrupt.wait(), &mut |_| {}).await;
    Ok(up?.testnet)
}

/// Opens an existing testnet and checks that it is healthy and meets the scenario's requirements.
async fn open_existing(
    state_dir: &StateDir,
    name: &str,
    scenario: &Scenario,
) -> Result<Testnet, CliError> {
    let testnet = Testnet::open(state_dir, Some(name))?;
    let hint_text = "omit --on to run the scenario on a temporary testnet";
    let refused = |message: String| Err(CliError::new(Exit::Refused, message).hint(hint_text));
    let (required, spec) = (&scenario.requirements, testnet.spec());
    if required.dedicated {
        return refused(format!(
            "{} changes the cluster membership and needs a dedicated testnet",
            scenario.name
        ));
    }
    if required.datacenters != spec.datacenters {
        let [required, actual] = [&required.datacenters, &spec.datacenters].map(|sizes| {
            sizes.as_ref().map_or("one datacenter".into(), |sizes| format!("datacenters {sizes}"))
        });
        return refused(format!("{} needs {required}; {name} has {actual}", scenario.name));
    }
    let nodes = testnet.nodes().len();
    if nodes < required.nodes as usize
        || spec.zones < required.zones
        || spec.replicas != required.replicas
    {
        return refused(format!(
            "{} needs {} nodes, {} of each key and {}; {name} has {nodes}, {} and {}",
            scenario.name,
            required.nodes,
            plural(required.replicas.into(), "copy", "copies"),
            plural(required.zones, "zone", "zones"),
            plural(spec.replicas.into(), "copy", "copies"),
            plural(spec.zones, "zone", "zones"),
        ));
    }
    let reports = atoll_testnet::status(&testnet).await?;
    if let Some(report) = reports.iter().find(|report| report.state != TestnetNodeState::Ready) {
        let message = format!("{} of {name} is not ready", report.node.id);
        return Err(
            CliError::new(Exit::Refused, message).hint(format!("atoll testnet up --name {name}"))
        );
    }
    if required.faults && !spec.allow_faults {
        let message =
            format!("{} injects faults, but {name} does not allow fault injection", scenario.name);
        let hint = format!(
            "atoll testnet down {name}, then atoll testnet up --name {name} --allow-faults"
        );
        return Err(CliError::new(Exit::Refused, message).hint(hint));
    }
    if spec.allow_faults {
        let node_faults = faults::read(&testnet, &testnet.nodes()).await?;
        if let Some(faulty) = node_faults.iter().find(|entry| entry.list != FaultList::default()) {
            let message = format!("{} of {name} already has injected faults", faulty.node);
            let hint = format!("atoll testnet heal --all --name {name}");
            return Err(CliError::new(Exit::Refused, message).hint(hint));
        }
    }
    Ok(testnet)
}
