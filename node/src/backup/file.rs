//! The rows of one node in a file, and how damage is noticed.
//!
//! ```text
//!  head   "atoll-backup" | format u32 | cluster 16 | node u32 | backup u128 | check 16
//!  page   bytes u32, not 0 | rows as they came from the node (`atoll_wire::backup`) | check 16
//!  ...
//!  end    0 as u32 | check 16
//! ```
//!
//! Numbers are big endian. Each check is the beginning of blake3 over the check before it and all bytes since. So a byte that
//! changed, a page that is missing, twice there or of another file, and a file without its end are noticed where they are,
//! and the last check ([`Seal`]) stands for the whole file.

use std::{
    fmt,
    fs::{File, OpenOptions},
    io::{self, BufReader, Read, Write as _},
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
    str::FromStr,
};

use atoll_ring::{ClusterId, NodeId, View};
use atoll_wire::{
    BackupPage, BackupRow,
    limits::{DUMP_ROWS_MAX, DUMP_TAIL_BYTES_MAX},
};
use bytes::Bytes;

use crate::storage::{Space, meta, rows};

const MAGIC: &[u8; 12] = b"atoll-backup";

/// What this version writes and reads.
pub const FORMAT: u32 = 3;

/// Bytes of the head before its check.
const HEAD_BYTES: usize = 52;

const CHECK_BYTES: usize = 16;

/// Bytes written between two syncs. Left to the end, one sync would hold up whoever else syncs on the same disk.
const SYNC_EVERY_BYTES: u64 = 2 << 20;

/// Whose rows a file holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Head {
    /// The cluster.
    pub cluster: ClusterId,
    /// The node.
    pub node: NodeId,
    /// Of which backup.
    pub backup: u128,
}

/// The last check of a file: two files with the same one are the same file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Seal([u8; CHECK_BYTES]);

impl Seal {
    fn next(self, parts: &[&[u8]]) -> Seal {
        let mut hasher = blake3::Hasher::new();
        hasher.update(&self.0);
        parts.iter().for_each(|part| {
            hasher.update(part);
        });
        Seal(*hasher.finalize().as_bytes().first_chunk().expect("a hash has 32 bytes"))
    }
}

impl fmt::Display for Seal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", u128::from_be_bytes(self.0))
    }
}

impl FromStr for Seal {
    type Err = std::num::ParseIntError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Ok(Seal(u128::from_str_radix(text, 16)?.to_be_bytes()))
    }
}

/// Why a file cannot be read as the rows of a node.
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    /// The system refused.
    #[error("cannot read {}: {source}", path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// Why.
        source: io::Error,
    },
    /// It is something else.
    #[error("{} is no file of a backup", path.display())]
    Foreign {
        /// The file.
        path: PathBuf,
    },
    /// Written by another version.
    #[error("{} has backup format {format}, but this version of Atoll supports only format {FORMAT}; \
         restore it with the version that wrote it", path.display())]
    Format {
        /// The file.
        path: PathBuf,
        /// Its number.
        format: u32,
    },
    /// It ends too early.
    #[error("{} is not whole: it ends after page {pages}", path.display())]
    Cut {
        /// The file.
        path: PathBuf,
        /// Pages that are whole.
        pages: u32,
    },
    /// Some of it is not what was written.
    #[error("{} is damaged in page {page}", path.display())]
    Damaged {
        /// The file.
        path: PathBuf,
        /// The first page that is damaged; 0 = the head.
        page: u32,
    },
    /// The file is intact, but belongs to another node or backup than the manifest says.
    #[error("{} is not the file that was written for {node} in this backup, according to backup.toml", path.display())]
    OtherFile {
        /// The file.
        path: PathBuf,
        /// The node whose file was expected.
        node: NodeId,
    },
    /// The checksum of a page is valid, but a row in it is not.
    #[error("{} contains an invalid row: {}", path.display(), row.escape_ascii())]
    InvalidRow {
        /// The file.
        path: PathBuf,
        /// The name of the row.
        row: Bytes,
    },
}

/// What a file holds when it is complete.
#[derive(Clone, Debug)]
pub struct Written {
    /// Rows in it.
    pub rows: u64,
    /// Bytes of the file.
    pub bytes: u64,
    /// Its last check.
    pub seal: Seal,
    /// The view that the node had; none if it had none yet.
    pub view: Option<View>,
}

/// A file that is being written. It is for its owner only.
pub struct Writer {
    file: File,
    seal: Seal,
    rows: u64,
    bytes: u64,
    unsynced: u64,
    view: Option<View>,
}

impl Writer {
    /// Begins a file that must not be there yet.
    ///
    /// # Errors
    /// It is there, or cannot be written.
    pub fn create(path: &Path, head: Head) -> io::Result<Writer> {
        let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
        let bytes = encode(head);
        let seal = Seal([0; CHECK_BYTES]).next(&[&bytes]);
        let mut writer = Writer { file, seal, rows: 0, bytes: 0, unsynced: 0, view: None };
        writer.put(&[&bytes, &seal.0])?;
        Ok(writer)
    }

    /// Adds a page as it came from the node. One without rows adds nothing.
    ///
    /// # Errors
    /// It is no page, or the file cannot be written.
    pub fn add(&mut self, page: &BackupPage) -> io::Result<()> {
        let none = || io::Error::new(io::ErrorKind::InvalidData, "the node sent no page of rows");
        let rows = page.read().ok_or_else(none)?;
        if rows.is_empty() {
            return Ok(());
        }
        self.rows += rows.len() as u64;
        let is_view = |row: &&BackupRow| row.space == Space::Meta as u8 && row.row == rows::VIEW;
        if let Some(row) = rows.iter().find(is_view) {
            self.view = Some(view_of(&row.value).ok_or_else(none)?);
        }
        let length = u32::try_from(page.rows.len()).expect("a frame is below 4 GiB").to_be_bytes();
        self.seal = self.seal.next(&[&length, &page.rows]);
        let check = self.seal.0;
        self.put(&[&length, &page.rows, &check])
    }

    /// Rows so far.
    pub fn rows(&self) -> u64 {
        self.rows
    }

    /// Writes the end and makes the file last.
    ///
    /// # Errors
    /// It cannot be written.
    pub fn finish(mut self) -> io::Result<Written> {
        let end = 0u32.to_be_bytes();
        self.seal = self.seal.next(&[&end]);
        let check = self.seal.0;
        self.put(&[&end, &check])?;
        self.file.sync_all()?;
        let Writer { seal, rows, bytes, view, .. } = self;
        Ok(Written { rows, bytes, seal, view })
    }

    fn put(&mut self, parts: &[&[u8]]) -> io::Result<()> {
        for part in parts {
            self.file.write_all(part)?;
            self.bytes += part.len() as u64;
            self.unsynced += part.len() as u64;
        }
        if self.unsynced >= SYNC_EVERY_BYTES {
            self.file.sync_data()?;
            self.unsynced = 0;
        }
        Ok(())
    }
}

/// The view in a row; none if the bytes hold none.
pub(super) fn view_of(sealed: &Bytes) -> Option<View> {
    postcard::from_bytes(&meta::open(rows::VIEW, sealed).ok()?).ok()
}

fn encode(head: Head) -> Vec<u8> {
    let Head { cluster, node, backup } = head;
    let mut bytes = Vec::with_capacity(HEAD_BYTES);
    bytes.extend_from_slice(MAGIC);
    bytes.extend_from_slice(&FORMAT.to_be_bytes());
    bytes.extend_from_slice(&cluster.0);
    bytes.extend_from_slice(&node.0.to_be_bytes());
    bytes.extend_from_slice(&backup.to_be_bytes());
    bytes
}

/// A file that is read from its beginning to its end.
pub struct Reader {
    path: PathBuf,
    file: BufReader<File>,
    head: Head,
    seal: Seal,
    pages: u32,
    has_ended: bool,
}

impl Reader {
    /// Opens a file and reads its head.
    ///
    /// # Errors
    /// See [`FileError`].
    pub fn open(path: &Path) -> Result<Reader, FileError> {
        let io = |source| FileError::Io { path: path.into(), source };
        let mut file = BufReader::new(File::open(path).map_err(io)?);
        let cut = |error: io::Error| match error.kind() {
            io::ErrorKind::UnexpectedEof => FileError::Cut { path: path.into(), pages: 0 },
            _ => FileError::Io { path: path.into(), source: error },
        };
        let mut bytes = [0; HEAD_BYTES];
        file.read_exact(&mut bytes[..MAGIC.len()]).map_err(cut)?;
        if !bytes.starts_with(MAGIC) {
            return Err(FileError::Foreign { path: path.into() });
        }
        file.read_exact(&mut bytes[MAGIC.len()..]).map_err(cut)?;
        let mut check = [0; CHECK_BYTES];
        file.read_exact(&mut check).map_err(cut)?;
        let number = |at: usize| u32::from_be_bytes(*bytes[at..].first_chunk().expect("inside"));
        if number(12) != FORMAT {
            return Err(FileError::Format { path: path.into(), format: number(12) });
        }
        let seal = Seal([0; CHECK_BYTES]).next(&[&bytes]);
        if seal.0 != check {
            return Err(FileError::Damaged { path: path.into(), page: 0 });
        }
        let head = Head {
            cluster: ClusterId(*bytes[16..].first_chunk().expect("inside")),
            node: NodeId(number(32)),
            backup: u128::from_be_bytes(*bytes[36..].first_chunk().expect("inside")),
        };
        Ok(Reader { path: path.into(), file, head, seal, pages: 0, has_ended: false })
    }

    /// Whose rows these are.
    pub fn head(&self) -> Head {
        self.head
    }

    /// The next rows; none when the file has ended as it should.
    ///
    /// # Errors
    /// See [`FileError`].
    pub fn next_rows(&mut self) -> Result<Option<Vec<BackupRow>>, FileError> {
        if self.has_ended {
            return Ok(None);
        }
        let page = self.pages + 1;
        let mut length = [0; 4];
        self.fill(&mut length)?;
        let bytes = u32::from_be_bytes(length) as usize;
        if bytes > DUMP_TAIL_BYTES_MAX {
            return Err(FileError::Damaged { path: self.path.clone(), page });
        }
        let mut rows = vec![0; bytes];
        self.fill(&mut rows)?;
        let mut check = [0; CHECK_BYTES];
        self.fill(&mut check)?;
        self.seal = self.seal.next(&[&length, &rows]);
        let damaged = || FileError::Damaged { path: self.path.clone(), page };
        if self.seal.0 != check {
            return Err(damaged());
        }
        if bytes == 0 {
            let mut behind = [0; 1];
            let more = self.file.read(&mut behind);
            if more.map_err(|source| FileError::Io { path: self.path.clone(), source })? > 0 {
                return Err(damaged());
            }
            self.has_ended = true;
            return Ok(None);
        }
        let rows = BackupPage { rows: rows.into(), ..BackupPage::default() }.read();
        let rows = rows.ok_or_else(damaged)?;
        self.pages = page;
        Ok(Some(rows))
    }

    /// The check of what was read so far; when all was read, that of the file.
    pub fn seal(&self) -> Seal {
        self.seal
    }

    fn fill(&mut self, bytes: &mut [u8]) -> Result<(), FileError> {
        self.file.read_exact(bytes).map_err(|source| match source.kind() {
            io::ErrorKind::UnexpectedEof => {
                FileError::Cut { path: self.path.clone(), pages: self.pages }
            }
            _ => FileError::Io { path: self.path.clone(), source },
        })
    }
}

const _: () = assert!(DUMP_ROWS_MAX > 0 && HEAD_BYTES == 12 + 4 + 16 + 4 + 16);

#[cfg(test)]
mod tests {
    use super::*;

    const HEAD: Head = Head { cluster: ClusterId([7; 16]), node: NodeId(3), backup: 9 };

    fn page(rows: &[(&'static str, usize)]) -> BackupPage {
        let row = |(row, bytes): &(&'static str, usize)| BackupRow {
            space: 0,
            row: (*row).into(),
            value: vec![5; *bytes].into(),
        };
        BackupPage::default().with(&rows.iter().map(row).collect::<Vec<_>>())
    }

    /// The bytes of a file with two pages.
    fn written(head: Head) -> (Vec<u8>, Written) {
        let folder = tempfile::tempdir().expect("a directory");
        let path = folder.path().join("n3.rows");
        let mut writer = Writer::create(&path, head).expect("new");
        assert!(Writer::create(&path, head).is_err(), "it is there");
        for page in [page(&[("a", 0), ("b", 10)]), BackupPage::default(), page(&[("c", 3)])] {
            writer.add(&page).expect("a page");
        }
        let written = writer.finish().expect("written");
        (std::fs::read(&path).expect("readable"), written)
    }

    /// All rows of a file with these bytes, and its seal.
    fn read(bytes: &[u8]) -> Result<(Vec<BackupRow>, Seal), FileError> {
        let folder = tempfile::tempdir().expect("a directory");
        let path = folder.path().join("x");
        std::fs::write(&path, bytes).expect("writable");
        let mut reader = Reader::open(&path)?;
        let mut all = Vec::new();
        while let Some(rows) = reader.next_rows()? {
            all.extend(rows);
        }
        assert!(reader.next_rows()?.is_none());
        Ok((all, reader.seal()))
    }

    #[test]
    fn what_goes_in_comes_out() {
        let (bytes, written) = written(HEAD);
        let (rows, seal) = read(&bytes).expect("whole");
        let names: Vec<&[u8]> = rows.iter().map(|row| &row.row[..]).collect();
        assert_eq!(names, [b"a", b"b", b"c"]);
        assert_eq!((written.rows, written.bytes), (3, bytes.len() as u64));
        assert_eq!(written.seal, seal);
        assert_eq!(seal.to_string().parse(), Ok(seal));
    }

    /// Every flipped bit, every cut and every addition is noticed, and so are pages that are gone, twice there, exchanged, or
    /// of another file.
    #[test]
    fn no_damage_goes_unnoticed() {
        let (bytes, _) = written(HEAD);
        for bit in 0..bytes.len() * 8 {
            let mut damaged = bytes.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert!(read(&damaged).is_err(), "bit {bit}");
        }
        for length in 0..bytes.len() {
            assert!(matches!(read(&bytes[..length]), Err(FileError::Cut { .. })), "{length} bytes");
        }
        assert!(read(&[&bytes[..], &[0]].concat()).is_err());

        let (first, second) = (HEAD_BYTES + CHECK_BYTES, HEAD_BYTES + CHECK_BYTES + 4 + 26 + 16);
        let end = bytes.len() - 20;
        let (head, one, two, end) =
            (&bytes[..first], &bytes[first..second], &bytes[second..end], &bytes[end..]);
        assert!(read(&[head, one, two, end].concat()).is_ok());
        for parts in [vec![head, two, end], vec![head, one, end], vec![head, two, one, end]] {
            assert!(matches!(read(&parts.concat()), Err(FileError::Damaged { .. })));
        }
        assert!(read(&[head, one, one, two, end].concat()).is_err());
        let (other, _) = written(Head { backup: 10, ..HEAD });
        assert!(read(&[&other[..first], &bytes[first..]].concat()).is_err());
    }

    /// What a person may name by mistake is told apart.
    #[test]
    fn other_files_are_named_as_what_they_are() {
        assert!(matches!(read(b"a letter to somebody"), Err(FileError::Foreign { .. })));
        let (mut bytes, _) = written(HEAD);
        bytes[15] = 9;
        assert!(matches!(read(&bytes), Err(FileError::Format { format: 9, .. })));
    }
}
