//! Opens the files of a store, whatever their condition, and brings the WAL into tables.

use std::{
    collections::BTreeMap,
    ops::{Bound, Range},
    sync::Arc,
};

use crate::{
    Folder, Result, Settings, cannot,
    damage::Shared,
    files::{Reader, number_in, open_or_missing},
    key::Slot,
    log::{ALIGNMENT, Condition, KeyLog, Position, Segment, Source},
    manifest::{self, Manifest},
    merge::Merged,
    replay::{Replayed, replay},
    table::{Table, write_table},
    version::{Version, memtable_rows},
};

/// The prefixes of the two files of a WAL segment, and of the two files of a table.
const SEGMENT_FILES: [&str; 2] = ["keys-", "log-"];
const TABLE_FILES: [&str; 2] = ["index-", "table-"];

/// Returns the content of a store as a version without memtables, whose `in_tables` is the start
/// of a segment that does not exist yet. Also returns the previous manifest with `next_table` and
/// `lost` updated. The caller creates the segment and installs the version.
pub(crate) fn recover(folder: &dyn Folder, settings: &Settings) -> Result<(Version, Manifest)> {
    let names = folder.names().map_err(cannot("look into the folder"))?;
    let (mut manifest, is_rebuilt) = read_manifest(folder, &names)?;
    // A process that was killed may have left a rename of the manifest unsynced.
    folder.sync().map_err(cannot("sync the folder"))?;
    remove_orphans(folder, &manifest)?;

    let shared = Arc::new(Shared { mutation: settings.mutation, ..Shared::default() });
    let damaged_rows = manifest.damaged_rows.iter().map(|damage| (damage.id, damage.clone()));
    shared.damaged_rows.lock().extend(damaged_rows);
    let mut tables = Vec::new();
    for (number, known) in &manifest.tables {
        let table = Table::open(folder, &shared, *number, known, &manifest.resolved)?;
        let new_hole = table.holes().pop().filter(|hole| !known.contains(hole));
        if let Some(hole) = new_hole.filter(|_| table.has_unknown_keys()) {
            manifest.lost = Some(hole.damage.cause);
        }
        tables.push(Arc::new(table));
    }

    let (from, salt) = (manifest.replay_from, manifest.salt);
    let open = |number| {
        let file = open_or_missing(folder, &Segment::name(number))?;
        Ok(Arc::new(Segment::new(number, salt, file)))
    };
    let mut segments = BTreeMap::new();
    for (number, end, condition) in &manifest.segments {
        let segment: Arc<Segment> = open(*number)?;
        segment.close(*end);
        let is_cut = segment.bytes().unwrap_or(0) + ALIGNMENT <= *end;
        segment.degrade(if is_cut { Condition::Damaged.max(*condition) } else { *condition });
        segments.insert(*number, segment);
    }
    let newest = numbers(&names, SEGMENT_FILES).into_iter().fold(from.segment, u32::max);
    let unread: Vec<_> = (from.segment.max(1)..=newest).map(open).collect::<Result<_>>()?;
    let Replayed { memtables, mut gap, damaged, at, .. } = replay(folder, &unread, from, settings)?;
    if is_rebuilt {
        gap = Some((memtables.len(), "both copies of the manifest are corrupt or missing".into()));
        unread.iter().for_each(|segment| segment.degrade(Condition::Unreplayed));
    }
    let is_kept = |segment: &Arc<Segment>| {
        segment.end() != Some(0) || segment.condition() != Condition::Intact
    };
    segments.extend(unread.into_iter().filter(is_kept).map(|segment| (segment.number, segment)));

    for (key, place) in damaged {
        if memtables.iter().rev().find_map(|rows| rows.get(&key)) == Some(Slot::Apart(place)) {
            shared.report_row(&key, place, "corrupt or unreadable during WAL replay");
        }
    }
    let mut next_number = || {
        manifest.next_table += 1;
        manifest.next_table - 1
    };
    for index in 0..=memtables.len() {
        if let Some((_, cause)) = gap.as_ref().filter(|(before, _)| *before == index) {
            tables.insert(0, Arc::new(Table::gap(&shared, next_number(), cause.clone())));
        }
        let Some(memtable) = memtables.get(index) else { break };
        let rows = (Merged::of([memtable_rows(memtable, Bound::Unbounded)]), memtable.len() as u64);
        let end = memtable.end().expect("replay closes its memtables");
        let table = write_table(folder, &shared, next_number(), rows, end, tables.is_empty())?;
        tables.splice(0..0, table);
    }
    manifest.lost = gap.map(|(_, cause)| cause).or(manifest.lost);
    let version = Version {
        memtables: Vec::new(),
        tables,
        segments: Arc::new(segments),
        in_tables: Position { segment: newest + 1, offset: 0, batch: at.batch },
        resolved: Arc::new(manifest.resolved.iter().copied().collect()),
        shared,
    };
    Ok((version, manifest))
}

/// Returns the manifest, and true if it had to be rebuilt. Creates one in an empty folder.
fn read_manifest(folder: &dyn Folder, names: &[String]) -> Result<(Manifest, bool)> {
    if let Some(manifest) = Manifest::read(folder)? {
        return Ok((manifest, false));
    }
    let (segments, tables) = (numbers(names, SEGMENT_FILES), numbers(names, TABLE_FILES));
    let next_table = tables.last().map_or(1, |last| last + 1);
    let mut manifest = Manifest { salt: folder.random_salt(), next_table, ..Manifest::default() };
    let has_manifest = names.iter().any(|name| manifest::NAMES.contains(&name.as_str()));
    if segments.is_empty() && tables.is_empty() && !has_manifest {
        manifest.write(folder)?;
        return Ok((manifest, false));
    }

    // The files may include obsolete tables, and earlier damage is forgotten. The caller therefore
    // reports all keys as possibly stale.
    let shared = Arc::default();
    let mut ends = Vec::new();
    for number in tables {
        ends.push((Table::open(folder, &shared, number, &[], &[])?.end, number));
    }
    ends.sort_by_key(|(end, number)| std::cmp::Reverse((end.batch, *number)));
    manifest.tables = ends.iter().map(|(_, number)| (*number, Vec::new())).collect();
    let first = Position { segment: segments.first().copied().unwrap_or(0), ..Position::default() };
    let newest = ends.first().map(|(end, _)| *end).filter(|end| end.batch > 0);
    manifest.replay_from = newest.unwrap_or(first);
    let mut salts: BTreeMap<u64, usize> = BTreeMap::new();
    for number in segments {
        let log = open_or_missing(folder, &Segment::name(number))?;
        for file in [&log, &open_or_missing(folder, &KeyLog::name(number))?] {
            if let Some(salt) = Segment::salt_in(&**file, number) {
                *salts.entry(salt).or_default() += 1;
            }
        }
        if number < manifest.replay_from.segment {
            manifest.segments.push((number, log.bytes().unwrap_or(0), Condition::Intact));
        }
    }
    let most_frequent = salts.into_iter().max_by_key(|(_, count)| *count);
    manifest.salt = most_frequent.map_or(manifest.salt, |(salt, _)| salt);
    Ok((manifest, true))
}

/// Returns the numbers of the files with one of the prefixes, in ascending order.
fn numbers(names: &[String], prefixes: [&str; 2]) -> Vec<u32> {
    let number = |name: &String| prefixes.iter().find_map(|prefix| number_in(name, prefix));
    let mut numbers: Vec<u32> = names.iter().filter_map(number).collect();
    numbers.sort_unstable();
    numbers.dedup();
    numbers
}

/// Removes the tables and segments that the manifest does not need.
pub(crate) fn remove_orphans(folder: &dyn Folder, manifest: &Manifest) -> Result<()> {
    let conditions: BTreeMap<u32, Condition> =
        manifest.segments.iter().map(|(number, _, condition)| (*number, *condition)).collect();
    let is_replayed = |number: &u32| *number < manifest.replay_from.segment;
    for name in folder.names().map_err(cannot("look into the folder"))? {
        let is_orphan = if let Some(number) = number_in(&name, "keys-").filter(is_replayed) {
            if conditions.get(&number) == Some(&Condition::Unreplayed) {
                keep_unreplayed(folder, &name)?;
                continue;
            }
            true
        } else if let Some(number) = number_in(&name, "log-").filter(is_replayed) {
            !conditions.contains_key(&number)
        } else {
            let number = TABLE_FILES.iter().find_map(|prefix| number_in(&name, prefix));
            number.is_some_and(|number| manifest.tables.iter().all(|(table, _)| *table != number))
        };
        if is_orphan {
            folder.remove(&name).map_err(cannot(format!("remove {name}")))?;
        }
    }
    Ok(())
}

/// Gives a WAL file a name that the engine never removes.
pub(crate) fn keep_unreplayed(folder: &dyn Folder, name: &str) -> Result<()> {
    match folder.rename(name, &format!("unreplayed-{name}")) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(()),
        renamed => renamed.map_err(cannot(format!("rename {name}")))?,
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
pub fn newest_log(folder: &dyn Folder) -> Result<Option<NewestLog>> {
    let names = folder.names().map_err(cannot("look into the folder"))?;
    let Some(Manifest { replay_from: from, salt, .. }) = Manifest::read(folder)? else {
        return Ok(None);
    };
    for number in numbers(&names, SEGMENT_FILES).into_iter().filter(|n| *n >= from.segment).rev() {
        let name = Segment::name(number);
        let segment = Segment::new(number, salt, open_or_missing(folder, &name)?);
        let begin = if number == from.segment { from.offset } else { 0 };
        let mut reader = Reader::of(&*segment.file);
        let headers = segment.headers(&mut reader, Source::Log, begin);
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
