//! Runs the commands of a scenario as child processes: one in the foreground, and loads in the
//! background.
//!
//! Each has its own process group, so Ctrl-C at the terminal reaches only the scenario runner.
//! Their output is written to files in the scenario's directory, which avoids blocking on full
//! pipes and preserves the output of failed scenarios.

use std::{
    fs::{self, File},
    io::{self, Read as _},
    path::{Path, PathBuf},
    process::{ExitStatus, Stdio},
    time::Duration,
};

use atoll_testnet::scenario::StepOutput;
use rustix::process::{Pid, Signal, kill_process};
use tokio::{process::Command, time::timeout};

/// The child processes of a scenario.
pub struct ScenarioProcesses {
    program: PathBuf,
    /// The working directory, which also holds the output files.
    dir: PathBuf,
    environment: Vec<(&'static str, String)>,
    foreground: Option<ScenarioProcess>,
    loads: Vec<(String, ScenarioProcess)>,
    count: u32,
}

struct ScenarioProcess {
    process: tokio::process::Child,
    stdout_path: PathBuf,
    stderr_path: PathBuf,
}

impl ScenarioProcesses {
    /// Creates an empty set. Commands will run in `dir` with the given environment, and `atoll`
    /// resolves to `program`.
    pub fn new(
        program: PathBuf,
        dir: PathBuf,
        environment: Vec<(&'static str, String)>,
    ) -> ScenarioProcesses {
        ScenarioProcesses {
            program,
            dir,
            environment,
            foreground: None,
            loads: Vec::new(),
            count: 0,
        }
    }

    /// Runs a command to completion. A command that exceeds `limit` is terminated and has no exit
    /// code.
    pub async fn run(&mut self, arguments: &[String], limit: Duration) -> io::Result<StepOutput> {
        let child = self.spawn(arguments)?;
        let output = self.foreground.insert(child).wait_for_output(limit).await;
        self.foreground = None;
        output
    }

    /// Starts a background command under the given name.
    pub fn start_load(&mut self, name: &str, arguments: &[String]) -> io::Result<()> {
        let child = self.spawn(arguments)?;
        self.loads.push((name.to_owned(), child));
        Ok(())
    }

    /// Waits for a background load to exit. Sends it SIGINT first if `interrupt` is set.
    pub async fn end(
        &mut self,
        name: &str,
        interrupt: bool,
        limit: Duration,
    ) -> io::Result<StepOutput> {
        let index = self.loads.iter().position(|(load, _)| load == name);
        let index = index.expect("validation ensures that the load was started");
        let child = &mut self.loads[index].1;
        if interrupt {
            child.interrupt();
        }
        let output = child.wait_for_output(limit).await;
        self.loads.remove(index);
        output
    }

    /// Returns a background load that has exited although no step awaits it.
    pub fn ended_early(
        &mut self,
        is_awaited: impl Fn(&str) -> bool,
    ) -> io::Result<Option<(String, StepOutput)>> {
        for (name, child) in self.loads.iter_mut().filter(|(name, _)| !is_awaited(name)) {
            if let Some(status) = child.process.try_wait()? {
                return Ok(Some((name.clone(), child.output_with_status(status)?)));
            }
        }
        Ok(None)
    }

    /// Sends SIGINT to all processes, then SIGKILL to those that do not exit in time.
    pub async fn end_all(&mut self) {
        let foreground = self.foreground.take().into_iter();
        let mut all: Vec<ScenarioProcess> =
            foreground.chain(self.loads.drain(..).map(|(_, child)| child)).collect();
        all.iter_mut().for_each(ScenarioProcess::interrupt);
        for child in &mut all {
            if timeout(EXIT_TIMEOUT, child.process.wait()).await.is_err() {
                let _ = child.process.kill().await;
            }
        }
    }

    fn spawn(&mut self, arguments: &[String]) -> io::Result<ScenarioProcess> {
        self.count += 1;
        let stdout_path = self.dir.join(format!("{}.out", self.count));
        let stderr_path = self.dir.join(format!("{}.err", self.count));
        let mut command = match arguments[0].as_str() {
            "atoll" => atoll_testnet::start::testnet_command(&self.program),
            program => Command::new(program),
        };
        let not_started = |error: io::Error| {
            io::Error::new(error.kind(), format!("{}: {error}; is it installed?", arguments[0]))
        };
        let process = command
            .args(&arguments[1..])
            .current_dir(&self.dir)
            .envs(self.environment.iter().map(|(name, value)| (name, value)))
            .stdin(Stdio::null())
            .stdout(File::create(&stdout_path)?)
            .stderr(File::create(&stderr_path)?)
            .process_group(0)
            .kill_on_drop(true)
            .spawn()
            .map_err(not_started)?;
        Ok(ScenarioProcess { process, stdout_path, stderr_path })
    }
}

impl ScenarioProcess {
    async fn wait_for_output(&mut self, limit: Duration) -> io::Result<StepOutput> {
        match timeout(limit, self.process.wait()).await {
            Ok(status) => self.output_with_status(status?),
            Err(_) => {
                self.interrupt();
                if timeout(EXIT_TIMEOUT, self.process.wait()).await.is_err() {
                    self.process.kill().await?;
                }
                Ok(StepOutput { code: None, ..self.read_output()? })
            }
        }
    }

    fn output_with_status(&self, status: ExitStatus) -> io::Result<StepOutput> {
        Ok(StepOutput { code: status.code(), ..self.read_output()? })
    }

    fn read_output(&self) -> io::Result<StepOutput> {
        Ok(StepOutput {
            code: None,
            stdout: read_output_file(&self.stdout_path)?,
            stderr: read_output_file(&self.stderr_path)?,
        })
    }

    fn interrupt(&mut self) {
        // The PID cannot be reused until the child has been reaped.
        let pid = self.process.id().and_then(|pid| i32::try_from(pid).ok()).and_then(Pid::from_raw);
        if let Some(pid) = pid {
            let _ = kill_process(pid, Signal::INT); // fails harmlessly if it has exited
        }
    }
}

fn read_output_file(file: &Path) -> io::Result<String> {
    let mut bytes = Vec::new();
    fs::File::open(file)?.take(OUTPUT_BYTES_MAX).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Time allowed for a command to exit after SIGINT. Matches the stop timeout of nodes that it may
/// have started.
const EXIT_TIMEOUT: Duration = Duration::from_secs(15);

/// Maximum output read from a command. The rest remains in the output file.
const OUTPUT_BYTES_MAX: u64 = 4 << 20;
