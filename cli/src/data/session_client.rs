//! A client that applies the request options of one command, including an optional session file.

use std::{
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use atoll_client::{
    Client, ContextToken, ErrorCode, Operation, Options, Range, RangePage, ReadReply, RequestError,
    Session, SessionFileError, TIMEOUT, WriteEffect, WriteReply,
    bucket::{DEFAULT_BUCKET, Definition},
};

use crate::{
    CliError, CliResult, Context, Exit, Report,
    name::{ByteName, RowName},
    request::RequestFlags,
    terminal::{
        output,
        receipt::{self, OutputOptions, RequestClass},
    },
};

/// A client with the request options of one command.
pub struct SessionClient {
    pub client: Arc<Client>,
    pub options: Options,
    session: Option<PathBuf>,
    pub output: OutputOptions,
    /// True if any read of the command was downgraded.
    was_downgraded: AtomicBool,
}

impl SessionClient {
    /// Connects to the selected cluster.
    pub async fn connect(request_flags: &RequestFlags, cx: &Context) -> CliResult<Self> {
        let options = request_flags.options()?;
        let client = cx.connect_in(options.quorum.datacenter, options.timeout).await?;
        let output = request_flags.output_options(cx, &client);
        let session = request_flags.session.clone();
        let was_downgraded = AtomicBool::new(false);
        Ok(SessionClient { client, options, session, output, was_downgraded })
    }

    /// Returns true if any read so far was downgraded.
    pub fn was_downgraded(&self) -> bool {
        self.was_downgraded.load(Relaxed)
    }

    /// Gives the result of a read command the exit code for a downgrade, if there was one. It
    /// replaces the code for a missing value, which other replicas may have.
    pub fn conclude(&self, result: CliResult<Report>) -> CliResult<Report> {
        let report = match result {
            _ if !self.was_downgraded() => return result,
            Err(error) if error.exit == Exit::NotFound => Report::default().failing(Some(error)),
            result => result?,
        };
        let warning = if report.is_not_found() {
            "no value was found, but the read was downgraded and may have missed one"
        } else {
            "the read was downgraded; its result may lack acknowledged writes"
        };
        Ok(report.warnings([warning]).failing(Some(CliError::silent(Exit::Downgraded))))
    }

    /// Reads with these options instead of the command's.
    pub async fn try_read_with(
        &self,
        key: &RowName,
        options: &Options,
    ) -> Result<ReadReply, RequestError> {
        let key = &key.row();
        self.client.check_row(key, options).await?;
        if options.token != 0 {
            let read = async || self.client.read_under_lock(key, options).await;
            return self.retry_while_overloaded(read).await;
        }
        let Some(path) = &self.session else {
            return self
                .retry_while_overloaded(async || self.client.read(key, options).await)
                .await;
        };
        self.in_session(path, async |session| session.read(key, options).await).await
    }

    /// Returns true if the command's bucket is strong.
    pub async fn is_strong(&self) -> CliResult<bool> {
        Ok(self.client.is_strong(&self.options).await?)
    }

    /// Reads a key.
    pub async fn read(&self, key: &RowName) -> CliResult<ReadReply> {
        let read = self.checked_read(self.try_read_with(key, &self.options).await).await?;
        self.was_downgraded.fetch_or(read.receipt.downgraded, Relaxed);
        Ok(read)
    }

    /// Returns the definition of the command's bucket.
    pub async fn bucket(&self) -> CliResult<Definition> {
        let name = self.options.bucket.as_deref().unwrap_or(DEFAULT_BUCKET);
        Ok(self.client.bucket_named(name).await?.1)
    }

    /// Reads one page of the rows of a key.
    pub async fn range(&self, key: &ByteName, range: &Range) -> CliResult<RangePage> {
        let key = key.as_bytes();
        let options = &self.options;
        let read = async || {
            let Some(path) = &self.session else {
                return self.client.range(key, range, options).await;
            };
            self.in_session(path, async |session| session.range(key, range, options).await).await
        };
        let page = self.checked_read(self.retry_while_overloaded(read).await).await?;
        self.was_downgraded.fetch_or(page.receipt.downgraded, Relaxed);
        Ok(page)
    }

    /// Converts the error of a read, with the advice for the kind of the bucket.
    async fn checked_read<T>(&self, result: Result<T, RequestError>) -> CliResult<T> {
        match result {
            Ok(value) => Ok(value),
            Err(error) => Err(receipt::failure(self.read_class().await, &error)),
        }
    }

    /// Writes a key. Increments need no local state: the coordinator sums them, or they carry an
    /// operation ID.
    pub async fn change(
        &self,
        key: &RowName,
        operation: &Operation,
        context: Option<&ContextToken>,
    ) -> CliResult<WriteReply> {
        self.explain_failure(operation, self.try_change(key, operation, context).await).await
    }

    /// Like [`SessionClient::change`], but returns the client's error.
    pub async fn try_change(
        &self,
        key: &RowName,
        operation: &Operation,
        context: Option<&ContextToken>,
    ) -> Result<WriteReply, RequestError> {
        let key = &key.row();
        let options = &self.options;
        self.client.check_row(key, options).await?;
        match &self.session {
            None => {
                let change = async || self.client.change(key, operation, context, options).await;
                self.retry_while_overloaded(change).await
            }
            Some(path) => {
                self.in_session(path, async |session| {
                    session.change(key, operation, context, options).await
                })
                .await
            }
        }
    }

    /// Converts the error of a change into that of the command.
    pub async fn explain_failure(
        &self,
        operation: &Operation,
        reply: Result<WriteReply, RequestError>,
    ) -> CliResult<WriteReply> {
        let error = match reply {
            Ok(reply) => return Ok(reply),
            Err(error) => error,
        };
        let request_class = match self.read_class().await {
            RequestClass::StrongRead => RequestClass::StrongWrite,
            _ => RequestClass::for_operation(operation, self.options.operation.is_some()),
        };
        Err(receipt::failure(request_class, &error))
    }

    /// Returns the request class of a read in the command's bucket.
    pub async fn read_class(&self) -> RequestClass {
        match self.client.is_strong(&self.options).await {
            Ok(true) => RequestClass::StrongRead,
            Ok(false) | Err(_) => RequestClass::Read,
        }
    }

    /// Retries a request that the nodes reject as overloaded, until the request timeout. A command
    /// sends only one request at a time, so retrying adds little load.
    pub async fn retry_while_overloaded<T>(
        &self,
        send: impl AsyncFn() -> Result<T, RequestError>,
    ) -> Result<T, RequestError> {
        let deadline = Instant::now() + self.options.timeout.unwrap_or(TIMEOUT);
        loop {
            match send().await {
                Err(RequestError::Failed(failure))
                    if failure.code == ErrorCode::Overloaded
                        && failure.effect == WriteEffect::NotApplied
                        && Instant::now() < deadline =>
                {
                    // spread out the retries of processes that were started together
                    let jitter = u64::from(std::process::id() % 100);
                    tokio::time::sleep(Duration::from_millis(100 + jitter)).await;
                }
                result => return result,
            }
        }
    }

    /// Sends a request in the session of this file. Warns if the file could not be saved, so that
    /// later commands may not observe the request.
    async fn in_session<T>(
        &self,
        path: &Path,
        send: impl AsyncFnOnce(&mut Session<'_>) -> Result<T, RequestError>,
    ) -> Result<T, RequestError> {
        let mut session = self.open_session(path).await?;
        let result = send(&mut session).await;
        if let Some(error) = session.unsaved() {
            output::warn(format!(
                "{error}; the request succeeded, but the next command in this session may not \
                 observe it"
            ));
        }
        result
    }

    /// Opens the session file. If another command is using it, waits for up to the request timeout.
    async fn open_session(&self, path: &Path) -> Result<Session<'_>, RequestError> {
        let deadline = Instant::now() + self.options.timeout.unwrap_or(TIMEOUT);
        loop {
            match self.client.session_in(path) {
                Err(SessionFileError::InUse { .. }) if Instant::now() < deadline => {
                    tokio::time::sleep(LOCK_POLL_INTERVAL).await;
                }
                opened => return opened.map_err(|error| RequestError::Session(error.to_string())),
            }
        }
    }
}

/// The interval between attempts to lock a session file, since releasing the lock sends no
/// notification.
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(5);
