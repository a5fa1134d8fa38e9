//! Executes the steps of a scenario until all have passed or one fails.

use std::{
    io::{self, BufRead as _},
    thread,
    time::{Duration, Instant},
};

use atoll_testnet::scenario::{
    CommandLine, Scenario, ScenarioLength, ScenarioOutcome, ScenarioStep, StepAction, StepOutput,
    Variables,
};
use tokio::sync::mpsc;

use super::{
    command_line::with_testnet_name, processes::ScenarioProcesses, reporter::ScenarioReporter,
    testbed::ScenarioTestbed,
};
use crate::exit::{CliError, Exit};

/// The state of a running scenario.
pub struct ScenarioRunner<'a> {
    scenario: &'a Scenario,
    length: ScenarioLength,
    testnet: String,
    /// The child processes. The caller must stop them after the run.
    pub processes: ScenarioProcesses,
    values: Variables,
    reporter: &'a mut ScenarioReporter,
    /// Receives a message when the user presses Enter. `None` unless single-stepping.
    enter: Option<mpsc::UnboundedReceiver<()>>,
}

/// The outcome of one step.
enum StepOutcome {
    /// The step met its expectations.
    Passed,
    /// The step did not meet its expectations.
    Failed { output: StepOutput, reason: String },
}

impl<'a> ScenarioRunner<'a> {
    /// Creates a runner positioned at the first step.
    pub fn new(
        scenario: &'a Scenario,
        length: ScenarioLength,
        testbed: &ScenarioTestbed,
        single_step: bool,
        reporter: &'a mut ScenarioReporter,
    ) -> ScenarioRunner<'a> {
        let program = testbed.program().to_owned();
        let processes =
            ScenarioProcesses::new(program, testbed.dir().to_owned(), testbed.environment());
        ScenarioRunner {
            scenario,
            length,
            testnet: testbed.name().to_owned(),
            processes,
            values: scenario.values(length),
            reporter,
            enter: single_step.then(listen_for_enter),
        }
    }

    /// Runs all steps. If the future is dropped, stop the remaining processes with
    /// [`ScenarioProcesses::end_all`].
    pub async fn run_steps(&mut self) -> Result<ScenarioOutcome, CliError> {
        let scenario = self.scenario;
        for (index, step) in scenario.steps(self.length).enumerate() {
            let number = index + 1;
            match self.step(step).await.map_err(|error| cannot_run(&error))? {
                StepOutcome::Passed => {}
                StepOutcome::Failed { output, reason } => {
                    self.reporter.failed(step, &reason, &output, &self.values);
                    return Ok(ScenarioOutcome::failed(number, &output, reason));
                }
            }
        }
        Ok(ScenarioOutcome::Passed)
    }

    async fn step(&mut self, step: &ScenarioStep) -> io::Result<StepOutcome> {
        if let Some(narration) = &step.narration {
            self.wait_for_enter().await;
            self.reporter.narrate(&self.substitute(narration));
        }
        let Some(action) = &step.action else {
            self.reporter.note(step, &self.values);
            return Ok(StepOutcome::Passed);
        };
        let output = match action {
            StepAction::Run(line) => match self.run(step, line).await? {
                Ok(output) => output,
                Err(failure) => return Ok(failure),
            },
            StepAction::Load { name, line } => {
                let arguments = self.expand_arguments(line);
                self.reporter.command(&arguments, Some(name));
                self.processes.start_load(name, &with_testnet_name(&arguments, &self.testnet))?;
                StepOutput::default()
            }
            StepAction::End(name) | StepAction::Await(name) => {
                let interrupt = matches!(action, StepAction::End(_));
                self.reporter.load_ending(name, interrupt);
                let output = self.processes.end(name, interrupt, COMMAND_TIMEOUT).await?;
                if let Err(reason) = step.expect.check(&output, &self.values) {
                    self.reporter.output(&output, None);
                    return Ok(StepOutcome::Failed { output, reason });
                }
                self.reporter.output(&output, step.show.as_deref());
                output
            }
        };
        let mut captured = Vec::new();
        for (name, path) in &step.capture {
            match output.capture(path, &self.values) {
                Ok(value) => captured.push((name.as_str(), value)),
                Err(reason) => return Ok(StepOutcome::Failed { output, reason }),
            }
        }
        self.reporter.captured(&captured);
        for (name, value) in captured {
            self.values.set(name, value);
        }
        if let Some(failure) = self.ended_early()? {
            return Ok(failure);
        }
        self.reporter.passed(step, &self.values);
        self.reporter.note(step, &self.values);
        Ok(StepOutcome::Passed)
    }

    /// Runs a command, and retries it until it meets the expectations or the step's time limit
    /// expires.
    async fn run(
        &mut self,
        step: &ScenarioStep,
        line: &CommandLine,
    ) -> io::Result<Result<StepOutput, StepOutcome>> {
        let arguments = self.expand_arguments(line);
        self.reporter.command(&arguments, None);
        let full_arguments = with_testnet_name(&arguments, &self.testnet);
        let started = Instant::now();
        let within = step.within.unwrap_or_default();
        let mut attempts = 1;
        loop {
            let output = self.processes.run(&full_arguments, COMMAND_TIMEOUT).await?;
            let checked = step.expect.check(&output, &self.values);
            if checked.is_ok() || started.elapsed() >= within {
                self.reporter.repeated(attempts, started.elapsed());
            }
            match checked {
                Ok(()) => {
                    // Do not print raw JSON; the captured values are reported instead.
                    if !line.requests_json() || step.show.is_some() {
                        self.reporter.output(&output, step.show.as_deref());
                    }
                    return Ok(Ok(output));
                }
                Err(reason) if started.elapsed() >= within => {
                    self.reporter.output(&output, None);
                    return Ok(Err(StepOutcome::Failed { output, reason }));
                }
                Err(_) => attempts += 1,
            }
            if let Some(failure) = self.ended_early()? {
                return Ok(Err(failure));
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Returns a failure if a background load has exited although no step awaits it.
    fn ended_early(&mut self) -> io::Result<Option<StepOutcome>> {
        let is_awaited = |name: &str| {
            let mut actions =
                self.scenario.steps(self.length).filter_map(|step| step.action.as_ref());
            actions.any(|action| matches!(action, StepAction::Await(awaited) if awaited == name))
        };
        Ok(self.processes.ended_early(is_awaited)?.map(|(name, output)| {
            self.reporter.output(&output, None);
            let reason = format!("background load {name} exited before the scenario stopped it");
            StepOutcome::Failed { output, reason }
        }))
    }

    fn expand_arguments(&self, line: &CommandLine) -> Vec<String> {
        line.substitute(&self.values).expect("validation ensures that all variables are defined")
    }

    fn substitute(&self, text: &str) -> String {
        self.values.substitute(text).expect("validation ensures that all variables are defined")
    }

    async fn wait_for_enter(&mut self) {
        if let Some(enter) = &mut self.enter
            && self.reporter.has_started()
        {
            self.reporter.prompt_for_enter();
            if enter.recv().await.is_none() {
                self.enter = None; // stdin was closed
            }
        }
    }
}

/// Reads stdin on a detached thread, because a terminal read cannot be canceled.
fn listen_for_enter() -> mpsc::UnboundedReceiver<()> {
    let (pressed, enter) = mpsc::unbounded_channel();
    thread::spawn(move || {
        for line in io::stdin().lock().lines() {
            if line.is_err() || pressed.send(()).is_err() {
                return;
            }
        }
    });
    enter
}

fn cannot_run(error: &io::Error) -> CliError {
    CliError::new(Exit::Other, format!("cannot run a scenario command: {error}"))
}

/// Timeout for a command, and for a background load to exit once it is stopped or awaited.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(180);

/// Delay between attempts of a step that has not met its expectations yet.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
