//! The data directory: whose it is, where it lies, who uses it, and how far it was fsynced.
//!
//! ```text
//! DATA/identity       TOML: format number, cluster, node, and the place where the directory lies
//! DATA/identity.copy  the same; each has a checksum, and a damaged one is restored from the other
//! DATA/unsettled      from the moment an empty directory is taken until it has an identity
//! DATA/lock           held by the process that uses the directory
//! DATA/durable-mark   the last commit that was fsynced, kept outside the engine's journal; see `mark`
//! DATA/faults.toml    what shall go wrong, for a node that was started with --allow-faults; see `faults`
//! DATA/store/         the engine's
//! ```
//!
//! A directory that is empty is no reason to refuse: [`Directory::lost`] says what is wrong, and the node takes a new
//! incarnation. From then on the store remembers that it must. Nor is one that lies elsewhere than it did: disks are numbered
//! anew at a reboot, and containers get another one at each start. Whether it is an older copy the other nodes know (see
//! `startup`); the place only helps to say what happened when an address is taken.

use std::{
    fs::{self, DirBuilder, File, Permissions, TryLockError},
    io::{self, Write as _},
    os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _},
    path::{Path, PathBuf},
    thread,
    time::Duration,
};

use atoll_ring::{ClusterId, NodeId};
use atoll_transport::small_file::{self, SETTINGS_BYTES_MAX};
use serde::{Deserialize, Serialize};

use super::mark::DurableMark;

/// The right to use a data directory; `None`: another process has it, and goes on having it.
///
/// The system lets go of a lock a moment after a process that was killed in the midst of a write looks gone. Whoever follows at
/// once tries for a second before he says that somebody is there.
pub(crate) fn lock(data: &Path) -> io::Result<Option<File>> {
    let lock = File::create(data.join("lock"))?;
    for _ in 0..50 {
        match lock.try_lock() {
            Ok(()) => return Ok(Some(lock)),
            Err(TryLockError::Error(error)) => return Err(error),
            Err(TryLockError::WouldBlock) => thread::sleep(Duration::from_millis(20)),
        }
    }
    Ok(None)
}

/// The only data directory format that this version reads and writes.
pub const FORMAT: u32 = 6;

/// An opened data directory. Dropping it lets go of the lock.
pub struct Directory {
    path: PathBuf,
    ours: OnDisk,
    before: Before,
    _lock: File,
}

/// What a directory was before it was opened.
enum Before {
    /// Nothing, and somebody says that this is right.
    New,
    /// Nothing.
    Empty,
    /// This node's, and the engine's files are gone.
    NoStore,
    /// This node's, at that place.
    Elsewhere(Place),
    /// As it should be.
    Whole,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct OnDisk {
    format: u32,
    cluster: ClusterId,
    node: NodeId,
    place: Place,
}

/// Where a directory lies. A copy lies elsewhere, and so does what was restored from one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Place {
    /// For people; a directory may be moved.
    path: PathBuf,
    device: u64,
    inode: u64,
    /// Empty where the system has none.
    machine: String,
}

impl Place {
    fn of(path: &Path) -> io::Result<Place> {
        let about = fs::metadata(path)?;
        let machine = small_file::read_text(Path::new(MACHINE_ID), SETTINGS_BYTES_MAX);
        Ok(Place {
            path: fs::canonicalize(path)?,
            device: about.dev(),
            inode: about.ino(),
            machine: machine.map(|id| id.trim().to_owned()).unwrap_or_default(),
        })
    }

    fn is(&self, other: &Place) -> bool {
        (self.device, self.inode, &self.machine) == (other.device, other.inode, &other.machine)
    }
}

/// Where Linux keeps the name of the machine.
const MACHINE_ID: &str = "/etc/machine-id";

/// Why a data directory cannot be used. Each says the path and the mend.
#[derive(Debug, thiserror::Error)]
pub enum DirectoryError {
    /// The system refused.
    #[error("cannot use the data directory {path}: {source}")]
    Io {
        /// The path.
        path: PathBuf,
        /// Why.
        source: io::Error,
    },
    /// Another process has it.
    #[error(
        "another process uses the data directory {path}; stop it first, or give this node its own directory"
    )]
    InUse {
        /// The path.
        path: PathBuf,
    },
    /// Something else is in there.
    #[error("{path} holds files but no Atoll data; choose an empty directory")]
    Foreign {
        /// The path.
        path: PathBuf,
    },
    /// A restore has begun here and not ended.
    #[error(
        "the restore of {path} was interrupted, and there are no data in it yet; repeat it (`atoll cluster restore`), or remove \
         {path} if the node shall start empty"
    )]
    HalfRestored {
        /// The path.
        path: PathBuf,
    },
    /// Written by another version.
    #[error(
        "{path} has data format {found}, but this version of Atoll supports only format {FORMAT}; \
         no data was changed. Use the version that wrote the directory, or move the directory \
         away and start with an empty one"
    )]
    Format {
        /// The path.
        path: PathBuf,
        /// The number found.
        found: String,
    },
    /// Another node's.
    #[error(
        "{path} belongs to node {node} of cluster {cluster}; correct `data` or `node` in the configuration"
    )]
    OtherNode {
        /// The path.
        path: PathBuf,
        /// Whose it is.
        node: NodeId,
        /// Of which cluster.
        cluster: ClusterId,
    },
}

/// Makes a directory that only its owner can look into. From one that is there the other users of the machine are shut out, if it
/// is ours to say so; what its group may do is the operator's choice.
fn make_private(path: &Path) -> io::Result<()> {
    if let Some(above) = path.parent() {
        fs::create_dir_all(above)?;
    }
    match DirBuilder::new().mode(0o700).create(path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
        made => return made,
    }
    let mode = fs::metadata(path)?.permissions().mode();
    if mode & 0o007 != 0 {
        drop(fs::set_permissions(path, Permissions::from_mode(mode & !0o007)));
    }
    Ok(())
}

impl Directory {
    /// Checks, without modifying anything, that `path` does not hold data of another format.
    /// Must be called before the directory is locked, because locking creates a file.
    ///
    /// A missing or unreadable identity file passes: that is damage, which a restore may repair.
    ///
    /// # Errors
    /// [`DirectoryError::Format`].
    pub fn check_format(path: &Path) -> Result<(), DirectoryError> {
        let identity = read_identity(path).ok();
        let identity = identity.and_then(|text| text.parse::<toml::Table>().ok());
        let is_fjall = ["store/version", "store/keyspaces"].iter().any(|it| path.join(it).exists());
        let found = match identity.and_then(|table| table.get("format")?.as_integer()) {
            Some(format) if format != i64::from(FORMAT) => format.to_string(),
            _ if is_fjall => "2 or older (a fjall store)".to_owned(),
            _ => return Ok(()),
        };
        Err(DirectoryError::Format { path: path.into(), found })
    }

    /// Opens a data directory, locks it, and makes sure it is this node's.
    ///
    /// # Errors
    /// See [`DirectoryError`].
    pub fn open(
        path: &Path,
        cluster: ClusterId,
        node: NodeId,
        first_start: bool,
    ) -> Result<Self, DirectoryError> {
        Directory::check_format(path)?;
        let io = |source| DirectoryError::Io { path: path.into(), source };
        let empty = match fs::read_dir(path) {
            Ok(mut entries) => entries.next().is_none(),
            Err(error) if error.kind() == io::ErrorKind::NotFound => true,
            Err(error) => return Err(io(error)),
        };
        let identity = path.join("identity");
        if !identity.exists() && !empty && has_files_of_others(path) {
            return Err(DirectoryError::Foreign { path: path.into() });
        }
        make_private(path).map_err(io)?;
        let lock = lock(path).map_err(io)?.ok_or(DirectoryError::InUse { path: path.into() })?;
        let known = identity.exists(); // not before: whoever had the lock may have written it
        let ours = OnDisk { format: FORMAT, cluster, node, place: Place::of(path).map_err(io)? };
        let before = if known {
            let text = read_identity(path).map_err(io)?;
            let found = check(path, &text, &ours)?;
            match is_empty(&path.join("store")) {
                _ if !found.place.is(&ours.place) => Before::Elsewhere(found.place),
                true => Before::NoStore,
                false => Before::Whole,
            }
        } else {
            begin_anew(path).map_err(io)?;
            if first_start { Before::New } else { Before::Empty }
        };
        Ok(Directory { path: path.into(), ours, before, _lock: lock })
    }

    /// The same for a node that starts: not in the middle of a restore.
    ///
    /// # Errors
    /// See [`DirectoryError`].
    pub fn open_to_serve(
        path: &Path,
        cluster: ClusterId,
        node: NodeId,
        first_start: bool,
    ) -> Result<Self, DirectoryError> {
        let directory = Directory::open(path, cluster, node, first_start)?;
        match path.join(RESTORING).exists() {
            true => Err(DirectoryError::HalfRestored { path: path.into() }),
            false => Ok(directory),
        }
    }

    /// Says that data are being restored to this directory, until [`settle`](Directory::settle): no node starts from it empty.
    ///
    /// # Errors
    /// It cannot be written.
    pub fn expect_data(path: &Path) -> io::Result<()> {
        make_private(path)?;
        File::create(path.join(RESTORING))?.sync_all()?;
        File::open(path)?.sync_all()
    }

    /// Whether a node was served from this directory, so that it has a view of its own.
    pub fn is_in_use(path: &Path) -> bool {
        path.join("identity").exists() && !is_empty(&path.join("store"))
    }

    /// Whether the directory was empty, and was said to be.
    pub fn is_new(&self) -> bool {
        matches!(self.before, Before::New)
    }

    /// What has been lost, as far as one sees from here.
    pub fn lost(&self) -> Option<String> {
        let path = self.path.display();
        match &self.before {
            Before::New | Before::Whole | Before::Elsewhere(_) => None,
            Before::Empty => Some(format!("the data directory {path} is empty")),
            Before::NoStore => Some(format!("{path} has no data in `store`")),
        }
    }

    /// Where the directory lay when it was last in use, if that is another place.
    pub fn copied_from(&self) -> Option<&Path> {
        match &self.before {
            Before::Elsewhere(place) => Some(&place.path),
            Before::New | Before::Empty | Before::NoStore | Before::Whole => None,
        }
    }

    /// Makes the directory this node's, at this place, for good. To be called when the store itself knows what was lost, on
    /// stable storage, and before anybody is served.
    ///
    /// # Errors
    /// It cannot be written.
    pub fn settle(&self) -> Result<(), DirectoryError> {
        let identity = self.path.join("identity");
        let io = |source| DirectoryError::Io { path: identity.clone(), source };
        for name in IDENTITY_FILES {
            let file = self.path.join(name);
            if !matches!(self.before, Before::Whole) || read_verified(&file).is_none() {
                write_durably(&file, &self.ours).map_err(io)?;
            }
        }
        for note in [UNSETTLED, RESTORING] {
            match fs::remove_file(self.path.join(note)) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(io(error)),
                Ok(()) | Err(_) => {}
            }
        }
        Ok(())
    }

    /// Where the engine keeps its files.
    pub fn store(&self) -> PathBuf {
        self.path.join("store")
    }

    /// Where a node that may be broken on purpose looks for what shall go wrong.
    pub fn faults(&self) -> PathBuf {
        self.path.join("faults.toml")
    }

    /// Where it is noted what operators do, and who is refused.
    pub fn audit(&self) -> PathBuf {
        self.path.join("audit.jsonl")
    }

    /// The mark.
    ///
    /// # Errors
    /// It cannot be opened.
    pub fn mark(&self) -> Result<DurableMark, DirectoryError> {
        let path = self.path.join("durable-mark");
        File::options()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(&path)
            .map(DurableMark::in_file)
            .map_err(|source| DirectoryError::Io { path, source })
    }
}

/// Says that nobody was served from this directory yet.
const UNSETTLED: &str = "unsettled";

/// Says that a restore has begun here and not ended.
const RESTORING: &str = "restoring";

/// What may lie in a directory without an identity; anything else is somebody's. See [`set_aside`] for the last.
const OURS: [&str; 11] = [
    "lock",
    "identity.copy",
    "identity.new",
    "durable-mark",
    "store",
    UNSETTLED,
    RESTORING,
    "faults.toml",
    "faults.toml.new",
    "audit.jsonl",
    "audit.1.jsonl",
];
const ASIDE: &str = "store.aside-";

fn has_files_of_others(path: &Path) -> bool {
    let Ok(entries) = fs::read_dir(path) else { return false };
    let names = entries.flatten().map(|entry| entry.file_name());
    let ours = |name: &str| OURS.contains(&name) || name.starts_with(ASIDE);
    names.into_iter().any(|name| !name.to_str().is_some_and(ours))
}

fn is_empty(folder: &Path) -> bool {
    fs::read_dir(folder).map_or(true, |mut entries| entries.next().is_none())
}

/// Clears a directory without an identity. A start that was cut short has served nobody: what it left goes. A store that
/// was in use and has lost its identity is set aside, for somebody may want to look into it.
fn begin_anew(path: &Path) -> io::Result<()> {
    let (store, unsettled) = (path.join("store"), path.join(UNSETTLED));
    if store.exists() {
        if unsettled.exists() {
            fs::remove_dir_all(&store)?;
        } else {
            set_aside(path, &store)?;
        }
    }
    match fs::remove_file(path.join("durable-mark")) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        Ok(()) | Err(_) => {}
    }
    File::create(&unsettled).map(drop) // a power loss may take it; the store is then set aside
}

/// Gives a store the first name that is free.
fn set_aside(path: &Path, store: &Path) -> io::Result<()> {
    let mut names = (1..).map(|number| path.join(format!("{ASIDE}{number}")));
    let free = names.find(|aside| !aside.exists()).expect("numbers do not end");
    fs::rename(store, free)
}

fn check(path: &Path, text: &str, ours: &OnDisk) -> Result<OnDisk, DirectoryError> {
    let malformed = |found: String| DirectoryError::Format { path: path.into(), found };
    let table: toml::Table = text.parse().map_err(|_| malformed("unreadable".into()))?;
    match table.get("format").and_then(toml::Value::as_integer) {
        Some(found) if found == i64::from(FORMAT) => {}
        Some(found) => return Err(malformed(found.to_string())),
        None => return Err(malformed("unreadable".into())),
    }
    let found: OnDisk = table.try_into().map_err(|_| malformed("unreadable".into()))?;
    if (found.cluster, found.node) != (ours.cluster, ours.node) {
        return Err(DirectoryError::OtherNode {
            path: path.into(),
            node: found.node,
            cluster: found.cluster,
        });
    }
    Ok(found)
}

/// The two copies of the identity, in the order in which they are written. The presence of
/// `identity` is what marks the directory as settled.
const IDENTITY_FILES: [&str; 2] = ["identity.copy", "identity"];

/// Returns the text of the first identity file whose checksum is valid. If neither is, returns
/// that of `identity`, which may be of a format without checksums.
fn read_identity(directory: &Path) -> io::Result<String> {
    let identity = directory.join("identity");
    let copy = || read_verified(&directory.join("identity.copy")).filter(|_| identity.exists());
    match read_verified(&identity).or_else(copy) {
        Some(text) => Ok(text),
        None => small_file::read_text(&identity, SETTINGS_BYTES_MAX),
    }
}

fn read_verified(file: &Path) -> Option<String> {
    let text = small_file::read_text(file, SETTINGS_BYTES_MAX).ok()?;
    (with_checksum(text.split_once('\n')?.1) == text).then_some(text)
}

fn with_checksum(text: &str) -> String {
    format!("# checksum {:016x}\n{text}", xxhash_rust::xxh3::xxh3_64(text.as_bytes()))
}

/// The file appears whole or not at all, and is still there after a power loss.
fn write_durably(path: &Path, content: &OnDisk) -> io::Result<()> {
    let text = with_checksum(&toml::to_string(content).expect("plain data"));
    let next = path.with_extension("new");
    let mut file = File::create(&next)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    fs::rename(&next, path)?;
    File::open(path.parent().unwrap_or(Path::new(".")))?.sync_all()
}
