//! A file system in memory that loses what was not synced.
//!
//! After a crash each file has its synced bytes, and of what was written since any sectors; each name stands as it was synced, or as any
//! of the later changes left it. Real file systems are kinder.

use std::{
    collections::BTreeMap,
    io,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
};

use atoll_engine::{File, Folder};
use rand::{Rng as _, rngs::SmallRng, seq::SliceRandom as _};

/// The folder of an engine. Clones are the same.
#[derive(Clone, Default)]
pub struct Disk(Arc<Inner>);

#[derive(Default)]
struct Inner {
    names: Mutex<Names>,
    /// The system refuses everything from this deed on; 0: never.
    refuses_from: AtomicU64,
    deeds: AtomicU64,
    /// How many bytes fit in all; 0: any number.
    room: AtomicU64,
    /// Bytes that were read.
    read: AtomicU64,
}

#[derive(Default)]
struct Names {
    now: BTreeMap<String, Arc<Node>>,
    synced: BTreeMap<String, Arc<Node>>,
    /// Each change since: a name, and what it stands for after it.
    changes: Vec<Vec<(String, Option<Arc<Node>>)>>,
}

#[derive(Default)]
struct Node(Mutex<Content>);

#[derive(Default)]
struct Content {
    now: Vec<u8>,
    synced: Vec<u8>,
    writes: Vec<(u64, Vec<u8>)>,
}

struct Open(Arc<Node>, Disk);

const SECTOR_BYTES: usize = 512;

impl Disk {
    /// Counts a deed, and says whether the system still does it.
    fn deed(&self) -> io::Result<()> {
        let number = self.0.deeds.fetch_add(1, Ordering::Relaxed) + 1;
        let refuses_from = self.0.refuses_from.load(Ordering::Relaxed);
        match refuses_from > 0 && number >= refuses_from {
            true => Err(io::Error::other("no more")),
            false => Ok(()),
        }
    }

    /// After so many more deeds the system refuses all others.
    pub fn refuse_after(&self, deeds: u64) {
        let from = self.0.deeds.load(Ordering::Relaxed) + deeds + 1;
        self.0.refuses_from.store(from, Ordering::Relaxed);
    }

    /// It refuses nothing any more.
    pub fn heal(&self) {
        self.0.refuses_from.store(0, Ordering::Relaxed);
    }

    /// No more bytes fit than so many.
    pub fn limit(&self, bytes: u64) {
        self.0.room.store(bytes, Ordering::Relaxed);
    }

    /// Bytes of all files.
    pub fn bytes(&self) -> u64 {
        self.files("").iter().map(|(_, bytes)| bytes.len() as u64).sum()
    }

    /// Bytes that were read so far.
    pub fn read_bytes(&self) -> u64 {
        self.0.read.load(Ordering::Relaxed)
    }

    /// What is there after the power has gone and come back.
    pub fn after_crash(&self, rng: &mut SmallRng) -> Disk {
        let names = self.0.names.lock().expect("no panic");
        let mut left = names.synced.clone();
        let mut changes = names.changes.clone();
        if rng.random_bool(0.5) {
            changes.shuffle(rng);
        }
        let kept = rng.random_range(0..=changes.len());
        for (name, node) in changes.into_iter().take(kept).flatten() {
            match node {
                Some(node) => drop(left.insert(name, node)),
                None => drop(left.remove(&name)),
            }
        }
        let left: BTreeMap<String, Arc<Node>> = left
            .into_iter()
            .map(|(name, node)| {
                let content = node.0.lock().expect("no panic").after_crash(rng);
                let content = Content { now: content.clone(), synced: content, writes: Vec::new() };
                (name, Arc::new(Node(Mutex::new(content))))
            })
            .collect();
        let names = Names { now: left.clone(), synced: left, changes: Vec::new() };
        Disk(Arc::new(Inner { names: Mutex::new(names), ..Inner::default() }))
    }

    /// The files whose names begin so, with their bytes.
    pub fn files(&self, prefix: &str) -> Vec<(String, Vec<u8>)> {
        let names = self.0.names.lock().expect("no panic");
        let files = names.now.iter().filter(|(name, _)| name.starts_with(prefix));
        files
            .map(|(name, node)| (name.clone(), node.0.lock().expect("no panic").now.clone()))
            .collect()
    }

    /// Turns over one bit.
    pub fn flip(&self, name: &str, byte: usize, bit: u32) {
        let names = self.0.names.lock().expect("no panic");
        names.now[name].0.lock().expect("no panic").now[byte] ^= 1 << bit;
    }
}

impl Content {
    fn after_crash(&self, rng: &mut SmallRng) -> Vec<u8> {
        let mut left = self.synced.clone();
        let luck = [0.0, 0.5, 0.9, 1.0][rng.random_range(0..4)];
        for (offset, bytes) in &self.writes {
            for (index, sector) in bytes.chunks(SECTOR_BYTES).enumerate() {
                if rng.random_bool(luck) {
                    write(&mut left, *offset as usize + index * SECTOR_BYTES, sector);
                }
            }
        }
        left
    }
}

fn write(content: &mut Vec<u8>, at: usize, bytes: &[u8]) {
    if content.len() < at + bytes.len() {
        content.resize(at + bytes.len(), 0);
    }
    content[at..at + bytes.len()].copy_from_slice(bytes);
}

impl Disk {
    fn change(&self, change: Vec<(String, Option<Arc<Node>>)>) {
        let mut names = self.0.names.lock().expect("no panic");
        for (name, node) in change.clone() {
            match node {
                Some(node) => drop(names.now.insert(name, node)),
                None => drop(names.now.remove(&name)),
            }
        }
        names.changes.push(change);
    }

    fn node(&self, name: &str) -> io::Result<Arc<Node>> {
        let names = self.0.names.lock().expect("no panic");
        names.now.get(name).cloned().ok_or_else(|| io::ErrorKind::NotFound.into())
    }
}

impl Folder for Disk {
    fn names(&self) -> io::Result<Vec<String>> {
        self.deed()?;
        Ok(self.0.names.lock().expect("no panic").now.keys().cloned().collect())
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn File>> {
        self.deed()?;
        let node = Arc::new(Node::default());
        self.change(vec![(name.into(), Some(node.clone()))]);
        Ok(Arc::new(Open(node, self.clone())))
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn File>> {
        self.deed()?;
        Ok(Arc::new(Open(self.node(name)?, self.clone())))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.deed()?;
        let node = self.node(from)?;
        self.change(vec![(from.into(), None), (to.into(), Some(node))]);
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.deed()?;
        self.node(name)?;
        self.change(vec![(name.into(), None)]);
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        self.deed()?;
        let mut names = self.0.names.lock().expect("no panic");
        names.synced = names.now.clone();
        names.changes.clear();
        Ok(())
    }
}

impl File for Open {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.1.0.read.fetch_add(buffer.len() as u64, Ordering::Relaxed);
        let content = self.0.0.lock().expect("no panic");
        let offset = offset as usize;
        let found = content.now.get(offset..offset + buffer.len());
        buffer.copy_from_slice(found.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.1.deed()?;
        let room = self.1.0.room.load(Ordering::Relaxed);
        if room > 0
            && offset + bytes.len() as u64 > self.bytes()?
            && self.1.bytes() + bytes.len() as u64 > room
        {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let mut content = self.0.0.lock().expect("no panic");
        write(&mut content.now, offset as usize, bytes);
        content.writes.push((offset, bytes.to_vec()));
        Ok(())
    }

    fn bytes(&self) -> io::Result<u64> {
        Ok(self.0.0.lock().expect("no panic").now.len() as u64)
    }

    fn sync(&self) -> io::Result<()> {
        self.1.deed()?;
        let mut content = self.0.0.lock().expect("no panic");
        content.synced = content.now.clone();
        content.writes.clear();
        Ok(())
    }
}
