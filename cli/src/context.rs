//! The context of a command: the selected cluster, the output format and the open connections.

use std::{cell::RefCell, sync::Arc, time::Duration};

use atoll_client::{Client, Datacenter, Options, Profile};
use atoll_node_process::run::founding;

use crate::{
    CliError, CliResult, Report,
    admin::{
        change::NODE_TIMEOUT, cluster::removals::cluster_dir, pki::credentials::SHARED_NODE_DIR,
    },
    request,
    terminal::{failure::strong_read_error, output::OutputFormat},
};

/// The context in which a command runs. A command connects through it and returns a [`Report`];
/// [`Context::finish`] prints the report and closes the connections.
pub struct Context {
    /// The output format. Only commands that stream their output need it.
    pub format: OutputFormat,
    cluster: Option<String>,
    clients: RefCell<Vec<Arc<Client>>>,
}

impl Context {
    /// Creates a context from the options `--cluster` and `--output`.
    pub fn new(cluster: Option<String>, format: OutputFormat) -> Context {
        Context { format, cluster, clients: RefCell::default() }
    }

    /// Returns the testnet name or profile file that the user has selected, if any.
    pub fn cluster(&self) -> Option<&str> {
        self.cluster.as_deref()
    }

    /// Loads the profile of the selected cluster.
    pub fn profile(&self) -> CliResult<Profile> {
        request::profile(self.cluster())
    }

    /// Connects to the selected cluster.
    pub async fn connect(&self) -> CliResult<Arc<Client>> {
        self.connect_in(None, None).await
    }

    /// Connects from the datacenter that `--datacenter` names, if it is given. While the nodes are
    /// silent or busy, it starts further attempts until `--timeout` has passed.
    pub async fn connect_in(
        &self,
        datacenter: Option<Datacenter>,
        timeout: Option<Duration>,
    ) -> CliResult<Arc<Client>> {
        let profile = self.profile()?;
        let profile = Profile { datacenter: datacenter.or(profile.datacenter), ..profile };
        let client = request::connect_within(&profile, timeout.unwrap_or_default()).await?;
        record_founding(&profile, &client);
        Ok(self.adopt(client))
    }

    /// Connects with the given profile instead of the selected one.
    pub async fn connect_as(&self, profile: &Profile) -> CliResult<Arc<Client>> {
        let client = request::connect_as(profile).await?;
        record_founding(profile, &client);
        Ok(self.adopt(client))
    }

    /// Connects with the selected profile, and also returns that profile.
    pub async fn connect_with_profile(&self) -> CliResult<(Profile, Arc<Client>)> {
        let profile = self.profile()?;
        let client = self.connect_as(&profile).await?;
        Ok((profile, client))
    }

    /// Connects and fetches the newest view that any member has.
    pub async fn connect_current(&self) -> CliResult<Arc<Client>> {
        let client = self.connect().await?;
        client.refresh(NODE_TIMEOUT).await;
        Ok(client)
    }

    /// Connects for requests to a strong bucket, and returns the options that select it. Fails with
    /// `refusal` if the bucket is of another kind.
    pub async fn connect_strong(
        &self,
        bucket: &str,
        refusal: CliError,
    ) -> CliResult<(Arc<Client>, Options)> {
        let client = self.connect().await?;
        let options = Options::in_bucket(bucket);
        if client.is_strong(&options).await.map_err(strong_read_error)? {
            Ok((client, options))
        } else {
            Err(refusal)
        }
    }

    /// Takes over a client that was connected elsewhere, so that it is closed with the others.
    pub fn adopt(&self, client: Client) -> Arc<Client> {
        let client = Arc::new(client);
        self.clients.borrow_mut().push(client.clone());
        client
    }

    /// Prints an intermediate result.
    pub fn print(&self, report: &Report) {
        report.print(self.format);
    }

    /// Closes all connections. A command calls this only before long work that needs none.
    pub async fn close(&self) {
        for client in self.clients.take() {
            client.close().await;
        }
    }

    /// Closes all connections, prints the result of the command and returns its outcome.
    pub async fn finish(&self, result: CliResult<Report>) -> CliResult {
        self.close().await;
        result?.finish(self.format)
    }
}

/// On the first connection with a profile in a cluster directory, records there that the cluster
/// exists. The hosts cannot do that if they mount those credentials read-only, or get a new copy.
fn record_founding(profile: &Profile, client: &Client) {
    let cluster = client.view().cluster();
    if profile.cluster != cluster
        && let Some(dir) = cluster_dir(&profile.certificate)
    {
        // The directory may be read-only, or have no shared credentials.
        drop(founding::record(&dir.join(SHARED_NODE_DIR), cluster));
    }
}
