//! Recovery: opens the files of a store, even corrupt ones, and replays the WAL into tables.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    sync::Arc,
};

use bytes::Bytes;

use crate::{
    EngineDir, EngineResult, EngineSettings,
    block_cache::{self, BlockCache},
    damage::SharedEngineState,
    files::{BufferedReader, open_or_missing, parse_file_number},
    flush::FlushedMemtable,
    io_error,
    key::{KeySpan, StoredValue},
    log::{ALIGNMENT, KeyLog, Segment, SegmentCondition, SegmentFile, WalPosition},
    manifest::{self, EngineManifest},
    ranges::{KeyRange, TableSlice},
    replay::{ReplayResult, replay},
    table::{IndexMemory, SsTable},
    version::EngineVersion,
};

/// The prefixes of the two files of a WAL segment, and of the two files of a table.
const SEGMENT_FILES: [&str; 2] = ["keys-", "log-"];
const TABLE_FILES: [&str; 2] = ["index-", "table-"];

/// Returns the content of a store as a version without memtables, whose `flushed_until` is the
/// start of a segment that does not exist yet. Also returns the previous manifest with `next_table`
/// and `lost` updated. The caller creates the segment and installs the version.
pub(crate) fn recover(
    shared_dir: &Arc<dyn EngineDir>,
    settings: &EngineSettings,
) -> EngineResult<(EngineVersion, EngineManifest)> {
    let dir = &**shared_dir;
    let names = dir.file_names().map_err(io_error("list the storage directory"))?;
    let (mut manifest, is_rebuilt) = read_manifest(dir, &names)?;
    // A process that was killed may have left a rename of the manifest unsynced.
    dir.sync().map_err(io_error("sync the storage directory"))?;
    remove_orphans(dir, &manifest)?;

    let EngineSettings { filtered_prefix, mutation, segment_bytes, .. } = *settings;
    let shared = Arc::new(SharedEngineState {
        blocks: BlockCache::new(block_cache::BYTES_MAX.min(settings.memory_bytes / 8)),
        index_pages: IndexMemory::new(settings.index_cache_bytes),
        dir: Some(shared_dir.clone()),
        missing_files: missing_files(&manifest, &names),
        filtered_prefix,
        mutation,
        ..Default::default()
    });
    let damaged_rows = manifest.damaged_rows.iter().map(|damage| (damage.id, damage.clone()));
    shared.damaged_rows.lock().extend(damaged_rows);
    let mut tables = Vec::new();
    for (number, known_holes) in &manifest.tables {
        let table = SsTable::open(dir, &shared, *number, known_holes, &manifest.resolved)?;
        let new_hole = table.holes().pop().filter(|hole| !known_holes.contains(hole));
        if let Some(hole) = new_hole.filter(|_| table.has_unknown_keys()) {
            manifest.lost = Some(hole.damage.cause);
        }
        tables.push(Arc::new(table));
    }
    let mut version = EngineVersion {
        ranges: Arc::new(open_ranges(&manifest, &tables)),
        live_bytes: Arc::new(manifest.live_bytes.clone()),
        resolved: Arc::new(manifest.resolved.iter().copied().collect()),
        shared: shared.clone(),
        ..EngineVersion::default()
    };
    version.list_tables();

    let from = manifest.replay_from;
    let salt = manifest.salt;
    let open = |number| {
        let file = open_or_missing(dir, &Segment::name(number))?;
        Ok(Arc::new(Segment::new(number, salt, file)))
    };
    let mut segments = BTreeMap::new();
    for (number, end, condition) in &manifest.segments {
        let segment: Arc<Segment> = open(*number)?;
        segment.close(*end);
        let is_truncated = segment.bytes().unwrap_or(0) + ALIGNMENT <= *end;
        segment.degrade(*condition);
        if is_truncated {
            segment.degrade(SegmentCondition::Damaged);
        }
        segments.insert(*number, segment);
    }
    let newest = file_numbers(&names, SEGMENT_FILES).into_iter().fold(from.segment, u32::max);
    let to_replay: Vec<_> =
        (from.segment.max(1)..=newest).map(open).collect::<EngineResult<_>>()?;
    let memtable_bytes = settings.memtable_bytes_for(&version);
    let ReplayResult { memtables, mut gap, damaged, position, .. } =
        replay(dir, &to_replay, from, &EngineSettings { memtable_bytes, ..*settings })?;
    if is_rebuilt {
        gap = Some((memtables.len(), "both copies of the manifest are corrupt or missing".into()));
        to_replay.iter().for_each(|segment| segment.degrade(SegmentCondition::Unreplayed));
    }
    let is_retained = |segment: &Arc<Segment>| {
        segment.end() != Some(0) || segment.condition() != SegmentCondition::Intact
    };
    segments
        .extend(to_replay.into_iter().filter(is_retained).map(|segment| (segment.number, segment)));

    for (key, pointer) in damaged {
        if memtables.iter().rev().find_map(|rows| rows.get(&key))
            == Some(StoredValue::Separated(pointer))
        {
            shared.report_row(key.as_bytes(), pointer, "corrupt or unreadable during WAL replay");
        }
    }
    let mut next_number = || {
        manifest.next_table += 1;
        manifest.next_table - 1
    };
    for index in 0..=memtables.len() {
        if let Some((_, cause)) = gap.as_ref().filter(|(before, _)| *before == index) {
            version.push_table(&Arc::new(SsTable::gap(&shared, next_number(), cause.clone())));
        }
        let Some(memtable) = memtables.get(index) else { break };
        let older = Arc::new(version.clone());
        FlushedMemtable::write(dir, &older, memtable, next_number(), segment_bytes)?
            .add_to(&mut version);
    }
    manifest.lost = gap.map(|(_, cause)| cause).or(manifest.lost);
    version.segments = Arc::new(segments);
    version.flushed_until = WalPosition { segment: newest + 1, offset: 0, batch: position.batch };
    Ok((version, manifest))
}

/// Returns the tables and segments that have disappeared since the manifest listed them as intact.
fn missing_files(manifest: &EngineManifest, names: &[String]) -> Vec<String> {
    let tables = manifest.tables.iter().filter(|(_, holes)| holes.is_empty());
    let intact = manifest.segments.iter().filter(|(.., state)| *state == SegmentCondition::Intact);
    let mut segments = file_numbers(names, SEGMENT_FILES);
    segments.retain(|number| *number >= manifest.replay_from.segment);
    segments.extend(intact.map(|(number, ..)| number));
    let names: BTreeSet<&String> = names.iter().collect();
    let tables = tables.map(|(number, _)| SsTable::name(*number));
    let needed = tables.chain(segments.into_iter().map(Segment::name));
    needed.filter(|name| !names.contains(name)).collect()
}

/// Returns the key ranges of a manifest. If it has none, a range starts at each table's first key.
fn open_ranges(manifest: &EngineManifest, tables: &[Arc<SsTable>]) -> Vec<KeyRange> {
    let mut starts: Vec<Bytes> = manifest.ranges.iter().map(|range| range.start.clone()).collect();
    if starts.is_empty() {
        let firsts = tables.iter().map(|table| table.first_key(0));
        starts = firsts.chain([Bytes::new()]).collect();
        starts.sort();
        starts.dedup();
    }
    let by_number: BTreeMap<_, _> = tables.iter().map(|table| (table.number, table)).collect();
    let open = |(index, start): (usize, &Bytes)| {
        let span = KeySpan { start: start.clone(), end: starts.get(index + 1).cloned() };
        let mut range = KeyRange { span, ..KeyRange::default() };
        if let Some(stored) = manifest.ranges.get(index) {
            let slice =
                |&(number, weight)| TableSlice::new(by_number[&number], &range.span, weight);
            range.slices = stored.slices.iter().map(slice).collect();
            range.dead_bytes = stored.dead_bytes;
        } else {
            tables.iter().for_each(|table| range.push(table, table.bytes));
        }
        range
    };
    starts.iter().enumerate().map(open).collect()
}

/// Returns the manifest, and true if it had to be rebuilt. Creates one in an empty directory.
fn read_manifest(dir: &dyn EngineDir, names: &[String]) -> EngineResult<(EngineManifest, bool)> {
    if let Some(manifest) = EngineManifest::read(dir)? {
        return Ok((manifest, false));
    }
    let segments = file_numbers(names, SEGMENT_FILES);
    let tables = file_numbers(names, TABLE_FILES);
    let next_table = tables.last().map_or(1, |last| last + 1);
    let mut manifest =
        EngineManifest { salt: dir.random_salt(), next_table, ..EngineManifest::default() };
    let has_manifest = names.iter().any(|name| manifest::NAMES.contains(&name.as_str()));
    if segments.is_empty() && tables.is_empty() && !has_manifest {
        manifest.write(dir)?;
        return Ok((manifest, false));
    }

    // The files may include obsolete tables, and earlier damage is forgotten. The caller therefore
    // reports all keys as possibly stale.
    let shared = Arc::default();
    let mut ends = Vec::new();
    for number in tables {
        ends.push((SsTable::open(dir, &shared, number, &[], &[])?.index.end, number));
    }
    ends.sort_by_key(|(end, number)| (end.batch, *number));
    manifest.tables = ends.iter().map(|(_, number)| (*number, Vec::new())).collect();
    let first =
        WalPosition { segment: segments.first().copied().unwrap_or(0), ..WalPosition::default() };
    let newest = ends.last().map(|(end, _)| *end).filter(|end| end.batch > 0);
    manifest.replay_from = newest.unwrap_or(first);
    let mut salts: BTreeMap<u64, usize> = BTreeMap::new();
    for number in segments {
        let log = open_or_missing(dir, &Segment::name(number))?;
        for file in [&log, &open_or_missing(dir, &KeyLog::name(number))?] {
            if let Some(salt) = Segment::recover_salt(&**file, number) {
                *salts.entry(salt).or_default() += 1;
            }
        }
        manifest.live_bytes.insert(number, log.bytes().unwrap_or(0));
        if number < manifest.replay_from.segment {
            manifest.segments.push((number, log.bytes().unwrap_or(0), SegmentCondition::Intact));
        }
    }
    let most_frequent = salts.into_iter().max_by_key(|(_, count)| *count);
    manifest.salt = most_frequent.map_or(manifest.salt, |(salt, _)| salt);
    Ok((manifest, true))
}

/// Returns the numbers of the files with one of the prefixes.
fn file_numbers(names: &[String], prefixes: [&str; 2]) -> BTreeSet<u32> {
    let number = |name: &String| prefixes.iter().find_map(|prefix| parse_file_number(name, prefix));
    names.iter().filter_map(number).collect()
}

/// Removes the tables and segments that the manifest does not need.
pub(crate) fn remove_orphans(dir: &dyn EngineDir, manifest: &EngineManifest) -> EngineResult<()> {
    let conditions: BTreeMap<u32, SegmentCondition> =
        manifest.segments.iter().map(|(number, _, condition)| (*number, *condition)).collect();
    let is_replayed = |number: &u32| *number < manifest.replay_from.segment;
    for name in dir.file_names().map_err(io_error("list the storage directory"))? {
        let is_orphan = if let Some(number) = parse_file_number(&name, "keys-").filter(is_replayed)
        {
            if conditions.get(&number) == Some(&SegmentCondition::Unreplayed) {
                keep_unreplayed(dir, &name)?;
                continue;
            }
            true
        } else if let Some(number) = parse_file_number(&name, "log-").filter(is_replayed) {
            !conditions.contains_key(&number)
        } else {
            let number = TABLE_FILES.iter().find_map(|prefix| parse_file_number(&name, prefix));
            number.is_some_and(|number| manifest.tables.iter().all(|(table, _)| *table != number))
        };
        if is_orphan {
            dir.remove(&name).map_err(io_error(format!("remove {name}")))?;
        }
    }
    Ok(())
}

/// Gives a WAL file a name that the engine never removes.
pub(crate) fn keep_unreplayed(dir: &dyn EngineDir, name: &str) -> EngineResult<()> {
    match dir.rename(name, &format!("unreplayed-{name}")) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(()),
        renamed => renamed.map_err(io_error(format!("rename {name}")))?,
    }
    tracing::warn!("{name} could not be replayed completely; kept it as unreplayed-{name}");
    Ok(())
}

/// The newest WAL segment that holds batches which are in no table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewestLog {
    /// The name of the segment.
    pub name: String,
    /// The name of the file with the copy of its keys.
    pub keys_name: String,
    /// The extent of those batches in the segment.
    pub bytes: Range<u64>,
}

/// Locates the tail of the WAL, for fault injection.
///
/// # Errors
/// A file cannot be opened.
pub fn newest_log(dir: &dyn EngineDir) -> EngineResult<Option<NewestLog>> {
    let names = dir.file_names().map_err(io_error("list the storage directory"))?;
    let Some(EngineManifest { replay_from: from, salt, .. }) = EngineManifest::read(dir)? else {
        return Ok(None);
    };
    for number in
        file_numbers(&names, SEGMENT_FILES).into_iter().filter(|n| *n >= from.segment).rev()
    {
        let name = Segment::name(number);
        let segment = Segment::new(number, salt, open_or_missing(dir, &name)?);
        let begin = if number == from.segment { from.offset } else { 0 };
        let mut reader = BufferedReader::new(&*segment.file);
        let headers = segment.headers(&mut reader, SegmentFile::Log, begin);
        let mut ends = headers.iter().rev().map(|(header, _)| header.end());
        if let Some(end) = ends.find(|end| *end <= reader.bytes) {
            return Ok(Some(NewestLog {
                name,
                keys_name: KeyLog::name(number),
                bytes: begin..end,
            }));
        }
    }
    Ok(None)
}
