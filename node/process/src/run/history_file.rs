//! Keeps the node's history for the web console across restarts.
//!
//! The file is not synced, and errors are only logged: a node that cannot read it starts with an
//! empty history.

use std::{
    fs::{self, File},
    io::Read as _,
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use atoll_node::node::Node;
use parking_lot::Mutex;
use tokio::task::JoinHandle;

/// The interval between two saves, which is the most that a crash can remove from the history.
const SAVE_INTERVAL: Duration = Duration::from_secs(60);

/// The size limit for reading the file, which is larger than any history.
const FILE_BYTES_MAX: u64 = 4 << 20;

/// Saves the history periodically, and a last time when it is dropped.
pub(super) struct HistoryFile {
    node: Arc<Node>,
    /// The file, or `None` after the last save.
    path: Arc<Mutex<Option<PathBuf>>>,
    task: JoinHandle<()>,
}

impl HistoryFile {
    /// Loads the history from `path` and makes the node continue it.
    pub(super) fn open(node: &Arc<Node>, path: PathBuf) -> HistoryFile {
        let mut saved = Vec::new();
        let read = File::open(&path).and_then(|it| it.take(FILE_BYTES_MAX).read_to_end(&mut saved));
        node.record_history(read.ok().map(|_| saved.into()));
        let path = Arc::new(Mutex::new(Some(path)));
        let task = tokio::spawn(save_loop(node.clone(), path.clone()));
        HistoryFile { node: node.clone(), path, task }
    }
}

impl Drop for HistoryFile {
    fn drop(&mut self) {
        self.task.abort();
        save(&self.node, &self.path, true);
    }
}

async fn save_loop(node: Arc<Node>, path: Arc<Mutex<Option<PathBuf>>>) {
    loop {
        let node = node.clone();
        let path = path.clone();
        let _ = tokio::task::spawn_blocking(move || save(&node, &path, false)).await;
        tokio::time::sleep(SAVE_INTERVAL).await;
    }
}

fn save(node: &Node, path: &Mutex<Option<PathBuf>>, is_last: bool) {
    let mut guard = path.lock();
    let Some(path) = &*guard else { return };
    let temporary = path.with_extension("new");
    let written = fs::write(&temporary, node.save_history(is_last));
    if let Err(error) = written.and_then(|()| fs::rename(&temporary, path)) {
        tracing::debug!(%error, path = %path.display(), "cannot save the console's history");
    }
    if is_last {
        *guard = None;
    }
}
