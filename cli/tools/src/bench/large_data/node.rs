//! The node that the `large-data` workload measures: its process, its files and its page cache.

use std::{
    fs::{self, File},
    future::pending,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use atoll_bench::large_data::{DataSet, DataSetClient, DataSetValues, ReadPattern};
use atoll_client::Profile;
use atoll_testnet::{
    Launcher, ProcessCondition, SpecOverrides, StateDir, Testnet, TestnetNode, start, stop,
    usage::ProcessUsage,
};

use super::{failed, file_error};
use crate::{exit::CliResult, testnet::launcher};

/// A testnet of one node with one replica, and a client that is connected to it.
pub struct MeasuredNode {
    pub data_set: DataSet,
    pub values: Arc<DataSetValues>,
    pub profile: Profile,
    pub client: DataSetClient,
    pub testnet: Testnet,
    pub launcher: Launcher,
    pub node: TestnetNode,
    state_dir: StateDir,
}

impl MeasuredNode {
    /// Starts a new testnet below `dir`, which the user's other commands do not see.
    pub async fn create(
        dir: &Path,
        data_set: DataSet,
        base_port: Option<u16>,
        values: Arc<DataSetValues>,
    ) -> CliResult<MeasuredNode> {
        let (state_dir, launcher) = (StateDir::at(&dir.join("home"))?, launcher()?);
        let overrides = SpecOverrides {
            name: Some(data_set.name().into()),
            nodes: Some(1),
            replicas: Some(1),
            base_port,
            ..SpecOverrides::default()
        };
        let up = atoll_testnet::up(&state_dir, &launcher, &overrides, pending(), &mut |_| {}).await;
        let testnet = up?.testnet;
        let connect = async {
            let profile = Profile::load(&testnet.profile()).map_err(|error| error.to_string())?;
            Ok::<_, String>((DataSetClient::connect(&profile, "default", &values).await?, profile))
        };
        let (client, profile) = match connect.await {
            Ok(connected) => connected,
            Err(error) => {
                stop::kill_running(&testnet.nodes(), &mut |_| {}).await?;
                return Err(failed(error));
            }
        };
        let node = testnet.nodes().remove(0);
        Ok(MeasuredNode { data_set, values, profile, client, testnet, launcher, node, state_dir })
    }

    /// Ends the process, and deletes the testnet unless `keeps_data` is set.
    pub async fn shut_down(self, keeps_data: bool) -> CliResult<()> {
        let MeasuredNode { state_dir, launcher, testnet, .. } = &self;
        atoll_testnet::down(state_dir, launcher, testnet, !keeps_data, &mut |_| {}).await?;
        if keeps_data {
            eprintln!("the node's log and data remain in {}", self.node.dir().display());
        }
        Ok(())
    }

    /// Kills the node, empties its page cache and starts it. Returns the time until its first read.
    pub async fn restart(&mut self) -> CliResult<Duration> {
        self.client.client().close().await;
        let nodes = self.testnet.nodes();
        stop::kill_running(&nodes, &mut |_| {}).await?;
        self.evict_page_cache();
        let started_at = Instant::now();
        start::start(&self.testnet, &self.launcher, nodes, pending(), &mut |_| {}).await?;
        self.client = self.connect("default").await?;
        let first_key = ReadPattern::Gets { keys: 1, concurrency: 1 };
        self.client.read(first_key, |count| count == 0).await.map_err(failed)?;
        Ok(started_at.elapsed())
    }

    pub async fn connect(&self, bucket: &str) -> CliResult<DataSetClient> {
        DataSetClient::connect(&self.profile, bucket, &self.values).await.map_err(failed)
    }

    pub fn pid(&self) -> CliResult<u32> {
        match self.node.condition()? {
            ProcessCondition::Running(process) => Ok(process.pid),
            _ => Err(failed(format!("the node has stopped; see {}", self.node.log().display()))),
        }
    }

    /// Returns the resources that the process has used since it started.
    pub fn usage(&self) -> CliResult<ProcessUsage> {
        ProcessUsage::read(self.pid()?).ok_or_else(|| failed("cannot read the node's /proc files"))
    }

    /// Waits for up to a minute until compaction and background scans rest.
    pub async fn settle(&self) -> CliResult<()> {
        for _ in 0..60 {
            let before = self.usage()?;
            tokio::time::sleep(Duration::from_secs(1)).await;
            let spent = self.usage()?.since(&before);
            if spent.read_bytes + spent.written_bytes < 200_000 {
                break;
            }
        }
        Ok(())
    }

    pub fn open_files(&self) -> CliResult<usize> {
        let path = PathBuf::from(format!("/proc/{}/fd", self.pid()?));
        Ok(fs::read_dir(&path).map_err(file_error("read", &path))?.count())
    }

    /// Returns the number of threads in uninterruptible sleep: the queue depth of blocking reads.
    pub fn threads_waiting_for_disk(&self) -> CliResult<usize> {
        let tasks = fs::read_dir(format!("/proc/{}/task", self.pid()?)).into_iter().flatten();
        let stats =
            tasks.filter_map(|task| fs::read_to_string(task.ok()?.path().join("stat")).ok());
        let is_waiting = |stat: &String| {
            stat.rsplit_once(") ").is_some_and(|(_, fields)| fields.starts_with('D'))
        };
        Ok(stats.filter(is_waiting).count())
    }

    /// Returns the files of the data directory with their allocated sizes, omitting those that the
    /// node deletes meanwhile.
    pub fn files(&self) -> Vec<(PathBuf, u64)> {
        let (mut files, mut directories) = (Vec::new(), vec![self.node.data()]);
        while let Some(directory) = directories.pop() {
            for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
                match entry.metadata() {
                    Ok(metadata) if metadata.is_dir() => directories.push(entry.path()),
                    Ok(metadata) => files.push((entry.path(), metadata.blocks() * 512)),
                    Err(_) => {}
                }
            }
        }
        files
    }

    pub fn disk_bytes(&self) -> u64 {
        self.files().iter().map(|(_, bytes)| bytes).sum()
    }

    pub fn free_bytes(&self) -> u64 {
        rustix::fs::statvfs(self.node.dir()).map_or(u64::MAX, |disk| disk.f_bavail * disk.f_frsize)
    }

    /// Drops the node's files, and nothing else, from the page cache.
    pub fn evict_page_cache(&self) {
        for file in self.files().iter().filter_map(|(path, _)| File::open(path).ok()) {
            // Both calls are advisory here. Dirty pages cannot be dropped.
            let _ = file.sync_data();
            #[cfg(target_os = "linux")]
            let _ = rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed);
        }
    }
}

/// A memory cgroup that bounds the page cache of one process until it is dropped. Memory that the
/// process already has remains charged to its former group.
pub struct PageCacheLimit {
    group: PathBuf,
    former_group: PathBuf,
    pid: u32,
}

impl PageCacheLimit {
    /// Moves a process from this process's cgroup into a new one. Returns `None` if that is not
    /// permitted.
    pub fn apply(pid: u32, bytes: usize) -> Option<PageCacheLimit> {
        let groups = fs::read_to_string("/proc/self/cgroup").ok()?;
        let own_path = |marker| groups.lines().find_map(|line| Some(line.split_once(marker)?.1));
        let (former_group, parent, limit_file) = match own_path(":memory:") {
            Some(path) => {
                let own = PathBuf::from(format!("/sys/fs/cgroup/memory{path}"));
                (own.clone(), own, "memory.limit_in_bytes")
            }
            // In version 2, only the root has both processes and children with limits.
            None => {
                let path = Path::new(own_path("0::")?);
                let mounted =
                    |path: &Path| PathBuf::from(format!("/sys/fs/cgroup{}", path.display()));
                (mounted(path), mounted(path.parent().unwrap_or(path)), "memory.high")
            }
        };
        let group = parent.join(format!("atoll-bench-{pid}"));
        fs::create_dir(&group).ok()?;
        let limit = PageCacheLimit { group, former_group, pid };
        fs::write(limit.group.join(limit_file), bytes.to_string()).ok()?;
        fs::write(limit.group.join("cgroup.procs"), pid.to_string()).ok()?;
        Some(limit)
    }
}

impl Drop for PageCacheLimit {
    fn drop(&mut self) {
        // The first call fails if the process has exited, which also leaves the group empty.
        let _ = fs::write(self.former_group.join("cgroup.procs"), self.pid.to_string());
        let _ = fs::remove_dir(&self.group);
    }
}
