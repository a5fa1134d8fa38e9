//! The memory limit of the process, and the share of it that each cache, buffer and queue may use.
//!
//! The shares bound what the process retains. They do not cover the work in progress, so a node
//! also admits fewer requests while its resident size [approaches the limit](is_exhausted). The
//! module is in this crate for the same reason as [`small_file`](crate::small_file).

use std::{
    fs,
    path::Path,
    sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
};

/// The lowest limit with which a node works.
pub const LIMIT_BYTES_MIN: usize = 192 << 20;

static LIMIT_BYTES: AtomicUsize = AtomicUsize::new(usize::MAX);
static IS_EXHAUSTED: AtomicBool = AtomicBool::new(false);

/// Sets the limit in bytes. It applies to the structures that are created afterwards.
pub fn set(bytes: usize) {
    LIMIT_BYTES.store(bytes.max(LIMIT_BYTES_MIN), Relaxed);
}

/// Returns the limit in bytes, if one is set.
pub fn get() -> Option<usize> {
    Some(LIMIT_BYTES.load(Relaxed)).filter(|bytes| *bytes < usize::MAX)
}

/// Returns true if the resident size is close to the limit.
pub fn is_exhausted() -> bool {
    IS_EXHAUSTED.load(Relaxed)
}

/// Reports the resident size in bytes. Memory is exhausted from 75% of the limit until the size
/// has fallen below 70%. Returns the bytes that remain until it is exhausted.
pub fn observe(resident_bytes: usize) -> usize {
    let percent = LIMIT_BYTES.load(Relaxed) / 100;
    let threshold = percent * if is_exhausted() { 70 } else { 75 };
    IS_EXHAUSTED.store(resident_bytes >= threshold, Relaxed);
    threshold.saturating_sub(resident_bytes)
}

/// Returns the default limit: three quarters of the memory of the container or the machine. The
/// rest is left to the page cache and the sockets. Returns `None` outside Linux.
pub fn detect() -> Option<usize> {
    available_bytes(Path::new("/")).map(|bytes| bytes / 4 * 3)
}

/// Returns the lowest limit among the machine's memory, the process's control group (version 1 or
/// 2) and the ancestors of that group.
fn available_bytes(root: &Path) -> Option<usize> {
    let read = |path: &Path| fs::read_to_string(root.join(path)).unwrap_or_default();
    let machine = read(Path::new("proc/meminfo"));
    let machine = machine.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    let mut bytes = machine.trim().strip_suffix(" kB")?.parse::<usize>().ok()? << 10;
    for line in read(Path::new("proc/self/cgroup")).lines() {
        let (mount, files, group) = match line.splitn(3, ':').collect::<Vec<_>>()[..] {
            [_, "", group] => ("sys/fs/cgroup", &["memory.max", "memory.high"][..], group),
            [_, "memory", group] => ("sys/fs/cgroup/memory", &["memory.limit_in_bytes"][..], group),
            _ => continue,
        };
        // A container may see only its own group, as the root of the hierarchy.
        for group in Path::new(group.trim_start_matches('/')).ancestors() {
            let limits = files.iter().map(|file| read(&Path::new(mount).join(group).join(file)));
            bytes = limits.filter_map(|limit| limit.trim().parse().ok()).fold(bytes, usize::min);
        }
    }
    Some(bytes)
}

/// The size of one structure: 1/`divisor` of the memory limit, but no more than it can use well.
#[derive(Clone, Copy, Debug)]
pub struct MemoryShare {
    divisor: usize,
    bytes_max: usize,
}

impl MemoryShare {
    /// The memtables and the block cache of the storage engine.
    pub const ENGINE: MemoryShare = MemoryShare::new(12, 160);
    /// The Bloom filters and block indexes of the storage engine.
    pub const INDEX_CACHE: MemoryShare = MemoryShare::new(8, 64 << 10);
    /// The cached records, with their causal contexts and the replies to gets.
    pub const ROW_TABLE: MemoryShare = MemoryShare::new(13, 4 << 10);
    /// The writes that wait for the disk.
    pub const COMMIT_QUEUE: MemoryShare = MemoryShare::new(16, 64);
    /// The threads that wait for the disk, at 1 MiB each for the stack and the allocator's pages.
    pub const IO_THREADS: MemoryShare = MemoryShare::new(16, 68);
    /// The recent changes, for reads with a staleness bound.
    pub const CHANGE_LOG: MemoryShare = MemoryShare::new(64, 16);
    /// The writes on their way to one other datacenter for which no client waits.
    pub const REMOTE_WRITES: MemoryShare = MemoryShare::new(32, 32);
    /// The work of clients that is in progress.
    pub const CLIENT_WORK: MemoryShare = MemoryShare::new(8, 2 << 10);
    /// The reads of large values, and as much again for those of larger keys.
    pub const LARGE_READS: MemoryShare = MemoryShare::new(8, 256);
    /// The requests of clients.
    pub const CLIENT_REQUESTS: MemoryShare = MemoryShare::new(32, 256);
    /// The replies that clients have not read.
    pub const CLIENT_REPLIES: MemoryShare = MemoryShare::new(16, 512);
    /// The flow control window of a client's connection, times the number of such connections.
    pub const CLIENT_WINDOWS: MemoryShare = MemoryShare::new(64, usize::MAX >> 20);
    /// The requests of other nodes.
    pub const NODE_REQUESTS: MemoryShare = MemoryShare::new(8, 512);
    /// The replies that other nodes have not read.
    pub const NODE_REPLIES: MemoryShare = MemoryShare::new(8, 1024);
    /// The bodies of HTTP requests.
    pub const HTTP_REQUESTS: MemoryShare = MemoryShare::new(16, 128);
    /// The HTTP responses that clients have not read.
    pub const HTTP_RESPONSES: MemoryShare = MemoryShare::new(16, 256);
    /// The buffers and loaded values of the Redis gateway.
    pub const REDIS_BUFFERS: MemoryShare = MemoryShare::new(8, 512);
    /// The connections of the gateways, at 32 KiB each.
    pub const GATEWAY_CONNECTIONS: MemoryShare = MemoryShare::new(4, 256);

    const fn new(divisor: usize, mebibytes_max: usize) -> MemoryShare {
        MemoryShare { divisor, bytes_max: mebibytes_max << 20 }
    }

    /// Returns the size in bytes.
    pub fn bytes(self) -> usize {
        self.bytes_max.min(LIMIT_BYTES.load(Relaxed) / self.divisor)
    }

    /// Returns true if the limit has made the structure smaller.
    pub fn is_reduced(self) -> bool {
        self.bytes() < self.bytes_max
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn available(groups: &str, files: &[(&str, &str)]) -> Option<usize> {
        let root = tempfile::tempdir().unwrap();
        let process = [("proc/meminfo", "MemTotal:    1024 kB\n"), ("proc/self/cgroup", groups)];
        for (path, text) in process.iter().chain(files) {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        available_bytes(root.path())
    }

    #[test]
    fn available_memory_is_the_lowest_limit_of_the_machine_and_the_control_groups() {
        let (own, parent) = ("sys/fs/cgroup/pod/node/memory.max", "sys/fs/cgroup/pod/memory.max");
        assert_eq!(available("0::/pod/node\n", &[(own, "max\n")]), Some(1 << 20));
        assert_eq!(available("0::/pod/node\n", &[(own, "900\n"), (parent, "500\n")]), Some(500));
        assert_eq!(available("0::/\n", &[("sys/fs/cgroup/memory.high", "700\n")]), Some(700));
        let version_1 = "sys/fs/cgroup/memory/memory.limit_in_bytes";
        assert_eq!(available("4:memory:/docker/a\n0::/\n", &[(version_1, "600\n")]), Some(600));
        let unlimited = [(version_1, "9223372036854771712\n")];
        assert_eq!(available("4:memory:/\n", &unlimited), Some(1 << 20));
    }
}
