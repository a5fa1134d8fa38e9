//! The backup file of one node, and its checksums.
//!
//! ```text
//!  header "atoll-backup" | format u32 | cluster 16 | node u32 | backup u128 | check 16
//!  page   bytes u32, not 0 | rows as sent by the node (`atoll_wire::backup`) | check 16
//!  ...
//!  end    0 as u32 | check 16
//! ```
//!
//! Numbers are big endian. Each `check` is a truncated BLAKE3 hash of the previous check and all
//! bytes since. This chain locates changed bytes, truncation, and missing, duplicated or foreign
//! pages. The last check ([`ChainedChecksum`]) identifies the entire file.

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

use crate::storage::{Keyspace, meta, rows};

const MAGIC: &[u8; 12] = b"atoll-backup";

/// The file format that this version writes and reads.
pub const FORMAT: u32 = 3;

/// The size of the header, excluding its checksum.
const HEADER_BYTES: usize = 52;

const CHECKSUM_BYTES: usize = 16;

/// The number of bytes written between syncs. A single sync at the end would stall other writers on
/// the same disk.
const SYNC_EVERY_BYTES: u64 = 2 << 20;

/// The header of a backup file, which identifies its origin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BackupFileHeader {
    /// The cluster.
    pub cluster: ClusterId,
    /// The node.
    pub node: NodeId,
    /// The backup ID.
    pub backup: u128,
}

/// A running checksum. Its final value identifies the contents of the entire file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChainedChecksum([u8; CHECKSUM_BYTES]);

impl ChainedChecksum {
    fn next(self, parts: &[&[u8]]) -> ChainedChecksum {
        let mut hasher = blake3::Hasher::new();
        hasher.update(&self.0);
        parts.iter().for_each(|part| {
            hasher.update(part);
        });
        ChainedChecksum(*hasher.finalize().as_bytes().first_chunk().expect("a hash has 32 bytes"))
    }
}

impl fmt::Display for ChainedChecksum {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", u128::from_be_bytes(self.0))
    }
}

impl FromStr for ChainedChecksum {
    type Err = std::num::ParseIntError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Ok(ChainedChecksum(u128::from_str_radix(text, 16)?.to_be_bytes()))
    }
}

/// An error from reading a node's backup file.
#[derive(Debug, thiserror::Error)]
pub enum BackupFileError {
    /// An I/O error.
    #[error("cannot read {}: {source}", path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The file is not a backup file.
    #[error("{} is not a backup file", path.display())]
    NotABackupFile {
        /// The file.
        path: PathBuf,
    },
    /// Written by another version.
    #[error("{} has backup format {format}, but this version of Atoll supports only format \
             {FORMAT}; restore it with the version that wrote it", path.display())]
    Format {
        /// The file.
        path: PathBuf,
        /// The file's format version.
        format: u32,
    },
    /// The file is truncated.
    #[error("{} is truncated: it ends after page {pages}", path.display())]
    Truncated {
        /// The file.
        path: PathBuf,
        /// The number of complete pages.
        pages: u32,
    },
    /// The file is corrupt.
    #[error("{} is corrupt in page {page}", path.display())]
    Corrupt {
        /// The file.
        path: PathBuf,
        /// The first corrupt page; 0 = the header.
        page: u32,
    },
    /// The file is intact, but does not match the node or backup ID in the manifest.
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
        /// The storage key of the row.
        row: Bytes,
    },
}

/// A summary of a completed file.
#[derive(Clone, Debug)]
pub struct BackupFileSummary {
    /// The number of rows.
    pub rows: u64,
    /// The file size in bytes.
    pub bytes: u64,
    /// The final checksum.
    pub checksum: ChainedChecksum,
    /// The node's view; `None` if it had none yet.
    pub view: Option<View>,
}

/// Writes a backup file that is accessible only to its owner.
pub struct BackupFileWriter {
    file: File,
    checksum: ChainedChecksum,
    rows: u64,
    bytes: u64,
    unsynced: u64,
    view: Option<View>,
}

impl BackupFileWriter {
    /// Creates the file and writes its header.
    ///
    /// # Errors
    /// Fails if the file exists or cannot be written.
    pub fn create(path: &Path, header: BackupFileHeader) -> io::Result<BackupFileWriter> {
        let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
        let bytes = encode(header);
        let checksum = ChainedChecksum([0; CHECKSUM_BYTES]).next(&[&bytes]);
        let mut writer =
            BackupFileWriter { file, checksum, rows: 0, bytes: 0, unsynced: 0, view: None };
        writer.put(&[&bytes, &checksum.0])?;
        Ok(writer)
    }

    /// Appends a page as received from the node. An empty page is skipped.
    ///
    /// # Errors
    /// Fails if the page is malformed or the file cannot be written.
    pub fn add(&mut self, page: &BackupPage) -> io::Result<()> {
        let malformed =
            || io::Error::new(io::ErrorKind::InvalidData, "the node sent a malformed backup page");
        let rows = page.decode_rows().ok_or_else(malformed)?;
        if rows.is_empty() {
            return Ok(());
        }
        self.rows += rows.len() as u64;
        let is_view =
            |row: &&BackupRow| row.keyspace == Keyspace::Meta as u8 && row.key == rows::VIEW;
        if let Some(row) = rows.iter().find(is_view) {
            self.view = Some(decode_view(&row.value).ok_or_else(malformed)?);
        }
        let length = u32::try_from(page.rows.len()).expect("a frame is below 4 GiB").to_be_bytes();
        self.checksum = self.checksum.next(&[&length, &page.rows]);
        let check = self.checksum.0;
        self.put(&[&length, &page.rows, &check])
    }

    /// Returns the number of rows written so far.
    pub fn rows(&self) -> u64 {
        self.rows
    }

    /// Writes the end marker and syncs the file.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn finish(mut self) -> io::Result<BackupFileSummary> {
        let end = 0u32.to_be_bytes();
        self.checksum = self.checksum.next(&[&end]);
        let check = self.checksum.0;
        self.put(&[&end, &check])?;
        self.file.sync_all()?;
        let BackupFileWriter { checksum, rows, bytes, view, .. } = self;
        Ok(BackupFileSummary { rows, bytes, checksum, view })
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

/// Decodes the view from a stored value. Returns `None` if it is invalid.
pub(super) fn decode_view(sealed: &Bytes) -> Option<View> {
    postcard::from_bytes(&meta::open(rows::VIEW, sealed).ok()?).ok()
}

fn encode(header: BackupFileHeader) -> Vec<u8> {
    let BackupFileHeader { cluster, node, backup } = header;
    let mut bytes = Vec::with_capacity(HEADER_BYTES);
    bytes.extend_from_slice(MAGIC);
    bytes.extend_from_slice(&FORMAT.to_be_bytes());
    bytes.extend_from_slice(&cluster.0);
    bytes.extend_from_slice(&node.0.to_be_bytes());
    bytes.extend_from_slice(&backup.to_be_bytes());
    bytes
}

/// Reads a backup file sequentially.
pub struct BackupFileReader {
    path: PathBuf,
    file: BufReader<File>,
    header: BackupFileHeader,
    checksum: ChainedChecksum,
    pages: u32,
    has_ended: bool,
}

impl BackupFileReader {
    /// Opens a file and reads its header.
    ///
    /// # Errors
    /// See [`BackupFileError`].
    pub fn open(path: &Path) -> Result<BackupFileReader, BackupFileError> {
        let io = |source| BackupFileError::Io { path: path.into(), source };
        let mut file = BufReader::new(File::open(path).map_err(io)?);
        let read_error = |error: io::Error| match error.kind() {
            io::ErrorKind::UnexpectedEof => {
                BackupFileError::Truncated { path: path.into(), pages: 0 }
            }
            _ => BackupFileError::Io { path: path.into(), source: error },
        };
        let mut bytes = [0; HEADER_BYTES];
        file.read_exact(&mut bytes[..MAGIC.len()]).map_err(read_error)?;
        if !bytes.starts_with(MAGIC) {
            return Err(BackupFileError::NotABackupFile { path: path.into() });
        }
        file.read_exact(&mut bytes[MAGIC.len()..]).map_err(read_error)?;
        let mut check = [0; CHECKSUM_BYTES];
        file.read_exact(&mut check).map_err(read_error)?;
        let number =
            |offset: usize| u32::from_be_bytes(*bytes[offset..].first_chunk().expect("inside"));
        if number(12) != FORMAT {
            return Err(BackupFileError::Format { path: path.into(), format: number(12) });
        }
        let checksum = ChainedChecksum([0; CHECKSUM_BYTES]).next(&[&bytes]);
        if checksum.0 != check {
            return Err(BackupFileError::Corrupt { path: path.into(), page: 0 });
        }
        let header = BackupFileHeader {
            cluster: ClusterId(*bytes[16..].first_chunk().expect("inside")),
            node: NodeId(number(32)),
            backup: u128::from_be_bytes(*bytes[36..].first_chunk().expect("inside")),
        };
        Ok(BackupFileReader {
            path: path.into(),
            file,
            header,
            checksum,
            pages: 0,
            has_ended: false,
        })
    }

    /// Returns the file's header.
    pub fn header(&self) -> BackupFileHeader {
        self.header
    }

    /// Returns the next page of rows, or `None` after a valid end marker.
    ///
    /// # Errors
    /// See [`BackupFileError`].
    pub fn next_rows(&mut self) -> Result<Option<Vec<BackupRow>>, BackupFileError> {
        if self.has_ended {
            return Ok(None);
        }
        let page = self.pages + 1;
        let mut length = [0; 4];
        self.fill(&mut length)?;
        let bytes = u32::from_be_bytes(length) as usize;
        if bytes > DUMP_TAIL_BYTES_MAX {
            return Err(BackupFileError::Corrupt { path: self.path.clone(), page });
        }
        let mut rows = vec![0; bytes];
        self.fill(&mut rows)?;
        let mut check = [0; CHECKSUM_BYTES];
        self.fill(&mut check)?;
        self.checksum = self.checksum.next(&[&length, &rows]);
        let corrupt = || BackupFileError::Corrupt { path: self.path.clone(), page };
        if self.checksum.0 != check {
            return Err(corrupt());
        }
        if bytes == 0 {
            let mut trailing = [0; 1];
            let more = self.file.read(&mut trailing);
            if more.map_err(|source| BackupFileError::Io { path: self.path.clone(), source })? > 0 {
                return Err(corrupt());
            }
            self.has_ended = true;
            return Ok(None);
        }
        let rows = BackupPage { rows: rows.into(), ..BackupPage::default() }.decode_rows();
        let rows = rows.ok_or_else(corrupt)?;
        self.pages = page;
        Ok(Some(rows))
    }

    /// Returns the checksum of the data read so far, which at the end is that of the file.
    pub fn checksum(&self) -> ChainedChecksum {
        self.checksum
    }

    fn fill(&mut self, bytes: &mut [u8]) -> Result<(), BackupFileError> {
        self.file.read_exact(bytes).map_err(|source| match source.kind() {
            io::ErrorKind::UnexpectedEof => {
                BackupFileError::Truncated { path: self.path.clone(), pages: self.pages }
            }
            _ => BackupFileError::Io { path: self.path.clone(), source },
        })
    }
}

const _: () = assert!(DUMP_ROWS_MAX > 0 && HEADER_BYTES == 12 + 4 + 16 + 4 + 16);

#[cfg(test)]
mod tests {
    use super::*;

    const HEADER: BackupFileHeader =
        BackupFileHeader { cluster: ClusterId([7; 16]), node: NodeId(3), backup: 9 };

    fn page(rows: &[(&'static str, usize)]) -> BackupPage {
        let row = |(row, bytes): &(&'static str, usize)| BackupRow {
            keyspace: 0,
            key: (*row).into(),
            value: vec![5; *bytes].into(),
        };
        BackupPage::default().with_rows(&rows.iter().map(row).collect::<Vec<_>>())
    }

    /// Returns the bytes and summary of a file with two pages.
    fn write_sample(header: BackupFileHeader) -> (Vec<u8>, BackupFileSummary) {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("n3.rows");
        let mut writer = BackupFileWriter::create(&path, header).expect("new");
        assert!(BackupFileWriter::create(&path, header).is_err(), "the file exists");
        for page in [page(&[("a", 0), ("b", 10)]), BackupPage::default(), page(&[("c", 3)])] {
            writer.add(&page).expect("a page");
        }
        let written = writer.finish().expect("written");
        (std::fs::read(&path).expect("readable"), written)
    }

    /// Reads all rows and the final checksum from these bytes.
    fn read(bytes: &[u8]) -> Result<(Vec<BackupRow>, ChainedChecksum), BackupFileError> {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("x");
        std::fs::write(&path, bytes).expect("writable");
        let mut reader = BackupFileReader::open(&path)?;
        let mut all = Vec::new();
        while let Some(rows) = reader.next_rows()? {
            all.extend(rows);
        }
        assert!(reader.next_rows()?.is_none());
        Ok((all, reader.checksum()))
    }

    #[test]
    fn rows_round_trip_through_file() {
        let (bytes, written) = write_sample(HEADER);
        let (rows, checksum) = read(&bytes).expect("an intact file");
        let names: Vec<&[u8]> = rows.iter().map(|row| &row.key[..]).collect();
        assert_eq!(names, [b"a", b"b", b"c"]);
        assert_eq!((written.rows, written.bytes), (3, bytes.len() as u64));
        assert_eq!(written.checksum, checksum);
        assert_eq!(checksum.to_string().parse(), Ok(checksum));
    }

    /// Covers every bit flip, truncation and extension, and missing, duplicated, swapped and
    /// foreign pages.
    #[test]
    fn every_corruption_is_detected() {
        let (bytes, _) = write_sample(HEADER);
        for bit in 0..bytes.len() * 8 {
            let mut damaged = bytes.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert!(read(&damaged).is_err(), "bit {bit}");
        }
        for length in 0..bytes.len() {
            assert!(
                matches!(read(&bytes[..length]), Err(BackupFileError::Truncated { .. })),
                "{length} bytes"
            );
        }
        assert!(read(&[&bytes[..], &[0]].concat()).is_err());

        let (first, second) =
            (HEADER_BYTES + CHECKSUM_BYTES, HEADER_BYTES + CHECKSUM_BYTES + 4 + 26 + 16);
        let end = bytes.len() - 20;
        let (header, one, two, end) =
            (&bytes[..first], &bytes[first..second], &bytes[second..end], &bytes[end..]);
        assert!(read(&[header, one, two, end].concat()).is_ok());
        for parts in [vec![header, two, end], vec![header, one, end], vec![header, two, one, end]] {
            assert!(matches!(read(&parts.concat()), Err(BackupFileError::Corrupt { .. })));
        }
        assert!(read(&[header, one, one, two, end].concat()).is_err());
        let (other, _) = write_sample(BackupFileHeader { backup: 10, ..HEADER });
        assert!(read(&[&other[..first], &bytes[first..]].concat()).is_err());
    }

    #[test]
    fn foreign_file_and_other_format_have_distinct_errors() {
        assert!(matches!(
            read(b"an ordinary text file"),
            Err(BackupFileError::NotABackupFile { .. })
        ));
        let (mut bytes, _) = write_sample(HEADER);
        bytes[15] = 9;
        assert!(matches!(read(&bytes), Err(BackupFileError::Format { format: 9, .. })));
    }
}
