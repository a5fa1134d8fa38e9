//! Copies the snapshot of one node, piece by piece.
//!
//! For each piece, the node returns the checksum of its own bytes. If the destination already has
//! an intact piece with that checksum, nothing is transferred. Otherwise the node verifies the
//! bytes with the engine's checksums and sends them, and the client compares them with the
//! checksum.

use std::{cell::Cell, collections::BTreeMap, num::NonZeroU64, time::Duration};

use atoll_node::storage::checkpoint::checksum;
use atoll_ring::NodeId;
use atoll_wire::{BackupExtent, BackupPage, BackupRequest, BackupStatus, BackupStep};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use tokio::time::{Instant, sleep, sleep_until};

use crate::{
    cut::{BackupError, BackupTransport},
    file::{BackupFile, BackupPiece, is_plain_name},
    set::BackupSetError,
};

/// The number of bytes in one reply. A larger reply would delay those to clients for longer.
const READ_BYTES: u32 = 256 << 10;

/// The number of pieces of one node that are copied concurrently.
const PIECES_IN_FLIGHT: usize = 4;

/// The timeout of a request that reads the disk.
const READ_TIMEOUT: Duration = Duration::from_secs(20);

/// The interval at which the node is told to keep its snapshot.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(5);

/// The delay that the rate limit may make up for.
const BURST: Duration = Duration::from_millis(100);

/// The destination of a backup.
pub trait BackupSink {
    /// Returns the pieces of a node that may be available from earlier backups.
    fn candidates(&self, node: NodeId) -> Vec<BackupPiece>;

    /// Adds one of the candidates to this backup. Returns false if it is missing or corrupt.
    fn reuse(
        &self,
        node: NodeId,
        piece: &BackupPiece,
    ) -> impl Future<Output = Result<bool, BackupSetError>>;

    /// Adds a new piece to this backup.
    fn store(
        &self,
        node: NodeId,
        piece: &BackupPiece,
        bytes: Vec<u8>,
    ) -> impl Future<Output = Result<(), BackupSetError>>;
}

/// The completed copy of a node's snapshot.
#[derive(Clone, Debug, Default)]
pub struct CopiedSnapshot {
    /// The files, with their pieces.
    pub files: Vec<BackupFile>,
    /// The bytes that the node has sent.
    pub copied_bytes: u64,
    /// The bytes that were taken from earlier backups.
    pub reused_bytes: u64,
    /// The protocol version that a reader of the files must support; 0 if any suffices.
    pub min_protocol: u16,
}

/// The transfer of one node's snapshot.
pub(super) struct SnapshotTransfer<'a, N, S> {
    pub nodes: &'a N,
    pub sink: &'a S,
    pub node: NodeId,
    pub backup: u128,
    /// The maximum number of bytes per second that the node reads.
    pub rate: Option<NonZeroU64>,
    /// The time at which the bytes read so far are within the rate.
    pub paced_until: Cell<Instant>,
    /// Receives the length of each completed piece.
    pub progress: &'a dyn Fn(u64),
}

impl<N: BackupTransport, S: BackupSink> SnapshotTransfer<'_, N, S> {
    /// Returns the snapshot, whose files have no pieces yet, and the partitions in which it has
    /// corrupt strong keys.
    pub(super) async fn list(
        &self,
    ) -> Result<(CopiedSnapshot, BackupStatus), BackupError<N::Error>> {
        let BackupPage { data, status, min_protocol, .. } = self.call(BackupStep::List).await?;
        let is_valid = |file: &BackupFile| is_plain_name(&file.name) && file.pieces.is_empty();
        match postcard::from_bytes::<Vec<BackupFile>>(&data) {
            Ok(files) if files.iter().all(is_valid) => {
                Ok((CopiedSnapshot { files, min_protocol, ..CopiedSnapshot::default() }, status))
            }
            _ => Err(BackupError::Mismatch(self.node, "the list of files".into())),
        }
    }

    /// Copies the files, and lets the node discard its snapshot.
    pub(super) async fn copy(
        &self,
        mut snapshot: CopiedSnapshot,
    ) -> Result<CopiedSnapshot, BackupError<N::Error>> {
        let files = snapshot.files.clone();
        let candidates = self.sink.candidates(self.node);
        let pieces = stream::iter(plan(&files, &candidates)).map(async |(extent, known)| {
            let name = &files[extent.file as usize].name;
            Ok((extent.file as usize, self.copy_piece(name, extent, known).await?))
        });
        let copied =
            pieces.buffered(PIECES_IN_FLIGHT).try_for_each(|(file, (piece, is_reused))| {
                let CopiedSnapshot { files, copied_bytes, reused_bytes, .. } = &mut snapshot;
                *(if is_reused { reused_bytes } else { copied_bytes }) += u64::from(piece.bytes);
                (self.progress)(piece.bytes.into());
                files[file].pieces.push(piece);
                std::future::ready(Ok::<(), BackupError<N::Error>>(()))
            });
        let keep_alive = async {
            loop {
                sleep(KEEP_ALIVE_INTERVAL).await;
                drop(self.call(BackupStep::KeepAlive).await);
            }
        };
        tokio::select! {
            biased;
            copied = copied => copied?,
            () = keep_alive => {}
        }
        drop(self.call(BackupStep::Cancel).await);
        Ok(snapshot)
    }

    /// Adds a range of a file to the backup. Returns its piece, and true if that was reused.
    async fn copy_piece(
        &self,
        name: &str,
        extent: BackupExtent,
        known: Option<&BackupPiece>,
    ) -> Result<(BackupPiece, bool), BackupError<N::Error>> {
        let expected = known.map(|piece| piece.checksum);
        let mut checked = self.call(BackupStep::Check { extent, expected }).await?;
        if let Some(piece) = known.filter(|piece| piece.checksum == checked.checksum)
            && self.sink.reuse(self.node, piece).await.map_err(BackupError::Set)?
        {
            if !checked.is_cached {
                self.pace(extent.bytes).await;
            }
            return Ok((piece.clone(), true));
        }
        if checked.is_cached {
            // The node's bytes may have become corrupt since it computed that checksum.
            checked = self.call(BackupStep::Check { extent, expected: None }).await?;
        }
        let BackupExtent { file, offset, bytes: length } = extent;
        let mut bytes = Vec::with_capacity(length as usize);
        for at in (0..length).step_by(READ_BYTES as usize) {
            let part = READ_BYTES.min(length - at);
            self.pace(part).await;
            let extent = BackupExtent { file, offset: offset + u64::from(at), bytes: part };
            bytes.extend_from_slice(&self.call(BackupStep::Read(extent)).await?.data);
        }
        if bytes.len() != length as usize || checksum(&bytes) != checked.checksum {
            return Err(BackupError::Mismatch(self.node, format!("{name} at offset {offset}")));
        }
        let file = name.into();
        let checksum = checked.checksum;
        let piece = BackupPiece { file, offset, bytes: length, checksum, stored_in: None };
        self.sink.store(self.node, &piece, bytes).await.map_err(BackupError::Set)?;
        Ok((piece, false))
    }

    /// Waits until the rate allows the node to read more bytes.
    async fn pace(&self, bytes: u32) {
        let Some(rate) = self.rate else { return };
        let now = Instant::now();
        let start = self.paced_until.get().max(now.checked_sub(BURST).unwrap_or(now));
        let duration = Duration::from_nanos(u64::from(bytes) * 1_000_000_000 / rate);
        self.paced_until.set(start + duration);
        if start > now {
            sleep_until(start).await;
        }
    }

    async fn call(&self, step: BackupStep) -> Result<BackupPage, BackupError<N::Error>> {
        let request = BackupRequest { backup: self.backup, step };
        self.nodes
            .call(self.node, request, READ_TIMEOUT)
            .await
            .map_err(|error| BackupError::Node(self.node, error))
    }
}

/// Splits files into ranges, each with the candidate that may have its bytes. The ranges follow the
/// candidates, so that of a WAL segment that has grown only the new bytes are copied. Of several
/// candidates for one offset, the first is used.
fn plan<'a>(
    files: &[BackupFile],
    candidates: &'a [BackupPiece],
) -> Vec<(BackupExtent, Option<&'a BackupPiece>)> {
    let by_start: BTreeMap<(&str, u64), &BackupPiece> =
        candidates.iter().rev().map(|piece| ((&*piece.file, piece.offset), piece)).collect();
    let mut extents = Vec::new();
    let grid = u64::from(BackupExtent::BYTES_MAX);
    for (number, file) in (0..).zip(files) {
        let mut offset = 0;
        while offset < file.bytes {
            let known = by_start
                .get(&(&*file.name, offset))
                .copied()
                .filter(|piece| piece.end() <= file.bytes);
            let end = known.map_or(file.bytes.min((offset / grid + 1) * grid), BackupPiece::end);
            let bytes = (end - offset) as u32;
            extents.push((BackupExtent { file: number, offset, bytes }, known));
            offset = end;
        }
    }
    extents
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grown_file_keeps_its_pieces_and_new_ones_end_at_multiples_of_the_maximum() {
        const MAX: u32 = BackupExtent::BYTES_MAX;
        let file = |name: &str, bytes: u32| BackupFile {
            name: name.into(),
            bytes: bytes.into(),
            is_replayed: false,
            pieces: Vec::new(),
        };
        let piece = |file: &str| BackupPiece {
            file: file.into(),
            offset: 0,
            bytes: 100,
            checksum: [0; 16],
            stored_in: None,
        };
        let files = [file("grown", MAX + 7), file("empty", 0), file("shorter", 50)];
        let candidates = [piece("grown"), piece("shorter"), piece("gone")];
        let planned = plan(&files, &candidates).into_iter();
        let planned = planned.map(|(at, known)| (at.file, at.offset, at.bytes, known.is_some()));
        assert_eq!(
            planned.collect::<Vec<_>>(),
            [
                (0, 0, 100, true),
                (0, 100, MAX - 100, false),
                (0, MAX.into(), 7, false),
                (2, 0, 50, false)
            ]
        );
    }
}
