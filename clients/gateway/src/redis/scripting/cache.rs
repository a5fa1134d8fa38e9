//! Scripts and the bounded cache that holds those of one token.

use std::{
    collections::{BTreeMap, HashMap},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use data_encoding::HEXLOWER;
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};

use crate::redis::error::{RedisError, RedisResult};

/// The maximum size of a script. Compiling cannot be interrupted and can take quadratic time.
pub(super) const SOURCE_BYTES_MAX: usize = 128 << 10;

/// The maximum size of the cached scripts of one token.
const CACHE_BYTES_MAX: usize = 8 << 20;

/// The memory that a cached script takes in addition to its code.
const ENTRY_BYTES: usize = 512;

const SHEBANG_FLAGS: [&str; 5] =
    ["no-writes", "allow-oom", "allow-stale", "no-cluster", "allow-cross-slot-keys"];

pub(super) struct LuaScript {
    /// The SHA-1 digest of the source in lower-case hex.
    pub(super) digest: String,
    /// The source without the text of its shebang line.
    pub(super) code: Vec<u8>,
    /// Whether the shebang line allows writes. `None` if there is no such line.
    pub(super) declares_writes: Option<bool>,
    is_invalid: AtomicBool,
}

/// The eviction order: scripts from EVAL before those from SCRIPT LOAD, then by last use.
type EvictionRank = (bool, u64);

#[derive(Default)]
pub(super) struct ScriptCache {
    scripts: HashMap<String, (Arc<LuaScript>, EvictionRank)>,
    by_rank: BTreeMap<EvictionRank, Arc<LuaScript>>,
    bytes: usize,
    uses: u64,
}

pub(super) fn sha1_hex(bytes: &[u8]) -> String {
    HEXLOWER.encode(digest(&SHA1_FOR_LEGACY_USE_ONLY, bytes).as_ref())
}

impl LuaScript {
    /// Checks the size and the shebang line. The code is not compiled.
    pub(super) fn new(source: &[u8]) -> RedisResult<LuaScript> {
        if source.len() > SOURCE_BYTES_MAX {
            return Err(RedisError::unsupported(format_args!(
                "a script can have at most {} KiB: pass data in ARGV",
                SOURCE_BYTES_MAX >> 10
            )));
        }
        let mut code = source;
        let mut declares_writes = None;
        if source.starts_with(b"#!") {
            let end = source
                .iter()
                .position(|byte| *byte == b'\n')
                .ok_or("ERR Invalid script shebang")?;
            declares_writes =
                Some(shebang_allows_writes(&String::from_utf8_lossy(&source[..end]))?);
            code = &source[end..];
        }
        let digest = sha1_hex(source);
        let code = code.to_vec();
        Ok(LuaScript { digest, code, declares_writes, is_invalid: AtomicBool::new(false) })
    }

    /// Records that the code does not compile. The cache then treats the script as absent.
    pub(super) fn mark_invalid(&self) {
        self.is_invalid.store(true, Relaxed);
    }

    pub(super) fn is_invalid(&self) -> bool {
        self.is_invalid.load(Relaxed)
    }
}

fn shebang_allows_writes(line: &str) -> RedisResult<bool> {
    let mut words = line.split_ascii_whitespace();
    if let Some(engine) = words.next().filter(|engine| *engine != "#!lua") {
        return Err(format!("ERR Unexpected engine in script shebang: {engine}").into());
    }
    let mut allows_writes = true;
    for option in words {
        let flags = option
            .strip_prefix("flags=")
            .ok_or_else(|| format!("ERR Unknown lua shebang option: {option}"))?;
        for flag in flags.split_terminator(',') {
            if !SHEBANG_FLAGS.contains(&flag) {
                return Err(format!("ERR Unexpected flag in script shebang: {flag}").into());
            }
            allows_writes &= flag != "no-writes";
        }
    }
    Ok(allows_writes)
}

impl ScriptCache {
    pub(super) fn find(&mut self, digest: &[u8]) -> Option<Arc<LuaScript>> {
        let digest = str::from_utf8(digest).ok()?.to_ascii_lowercase();
        self.touch(&digest, false).filter(|script| !script.is_invalid())
    }

    /// Adds a script and evicts others if necessary. `is_loaded` is true for SCRIPT LOAD.
    pub(super) fn insert(&mut self, source: &[u8], is_loaded: bool) -> RedisResult<Arc<LuaScript>> {
        let script = Arc::new(LuaScript::new(source)?);
        if let Some(cached) = self.touch(&script.digest, is_loaded) {
            return Ok(cached);
        }
        self.bytes += script.code.len() + ENTRY_BYTES;
        while self.bytes > CACHE_BYTES_MAX
            && let Some((_, evicted)) = self.by_rank.pop_first()
        {
            self.scripts.remove(&evicted.digest);
            self.bytes -= evicted.code.len() + ENTRY_BYTES;
        }
        let rank = (is_loaded, self.uses);
        self.scripts.insert(script.digest.clone(), (script.clone(), rank));
        self.by_rank.insert(rank, script.clone());
        Ok(script)
    }

    fn touch(&mut self, digest: &str, is_loaded: bool) -> Option<Arc<LuaScript>> {
        self.uses += 1;
        let (script, rank) = self.scripts.get_mut(digest)?;
        self.by_rank.remove(rank);
        *rank = (rank.0 || is_loaded, self.uses);
        self.by_rank.insert(*rank, script.clone());
        Some(script.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_cache_evicts_the_least_recently_used_script_from_eval() {
        let mut cache = ScriptCache::default();
        let loaded = cache.insert(b"return 1", true).unwrap();
        let unused = cache.insert(b"return 2", false).unwrap();
        let used = cache.insert(b"return 3", false).unwrap();
        for number in 0..CACHE_BYTES_MAX / ENTRY_BYTES {
            cache.insert(format!("--{number}").as_bytes(), false).unwrap();
            assert!(cache.find(used.digest.as_bytes()).is_some());
        }
        assert!(cache.bytes <= CACHE_BYTES_MAX && cache.scripts.len() == cache.by_rank.len());
        assert!(cache.find(loaded.digest.to_uppercase().as_bytes()).is_some());
        assert!(cache.find(unused.digest.as_bytes()).is_none());
    }
}
