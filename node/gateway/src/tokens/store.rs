//! A running gateway's copy of the token file.
//!
//! The file is compared by content, because a replacement may keep its inode, size and modification
//! time, and because a failed read must be repeated even if the file has not changed.

use std::{collections::BTreeMap, sync::Arc, time::Instant};

use parking_lot::Mutex;

use super::{RELOAD_INTERVAL, TokenFile, TokenGrant, TokensError, hash_of};

/// A gateway's cached view of the token file. Clones share the cache.
#[derive(Clone)]
pub struct TokenStore {
    file: TokenFile,
    cache: Arc<Mutex<TokenCache>>,
}

struct TokenCache {
    checked_at: Instant,
    /// The text from which `grants` was parsed. `None` if the file has never had any content.
    text: Option<String>,
    grants: BTreeMap<String, Arc<TokenGrant>>,
    /// The reason why the last reload failed. No token is valid while this is set, because the
    /// unreadable file may contain a revocation.
    problem: Option<String>,
}

impl TokenStore {
    /// Loads the tokens from `file`.
    ///
    /// # Errors
    /// See [`TokensError`].
    pub fn open(file: TokenFile) -> Result<Self, TokensError> {
        let (checked_at, grants) = (Instant::now(), BTreeMap::new());
        let mut cache = TokenCache { checked_at, text: None, grants, problem: None };
        cache.try_reload(&file)?;
        Ok(TokenStore { file, cache: Arc::new(Mutex::new(cache)) })
    }

    /// Returns the current grant of a token, or `None` if the token is not valid.
    pub fn find(&self, token: &str) -> Option<Arc<TokenGrant>> {
        // the lookup uses the hash, so its timing reveals nothing about the token
        self.find_hash(&hash_of(token))
    }

    /// Returns the current state of a grant that was looked up earlier, or `None` if its token is
    /// no longer valid.
    pub(crate) fn revalidate(&self, earlier: &TokenGrant) -> Option<Arc<TokenGrant>> {
        self.find_hash(&earlier.hash)
    }

    /// Returns true if all tokens are rejected because the file cannot be loaded at the moment.
    pub(crate) fn is_unavailable(&self) -> bool {
        self.current().problem.is_some()
    }

    fn find_hash(&self, hash: &str) -> Option<Arc<TokenGrant>> {
        let cache = self.current();
        let grant = cache.grants.get(hash).filter(|_| cache.problem.is_none());
        grant.filter(|grant| !grant.is_expired() && !grant.link).cloned()
    }

    fn current(&self) -> parking_lot::MutexGuard<'_, TokenCache> {
        let mut cache = self.cache.lock();
        if cache.checked_at.elapsed() >= RELOAD_INTERVAL {
            cache.reload(&self.file);
        }
        cache
    }

    /// Exchanges a console login link for a session token. Returns `None` if the link is not valid.
    pub fn redeem_link(&self, link: &str) -> Option<String> {
        let token = self.file.redeem_link(link).unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot update the token file; rejecting the console login");
            None
        });
        self.reload();
        token
    }

    /// Reloads the file without waiting for the reload interval.
    pub(super) fn reload(&self) {
        self.cache.lock().reload(&self.file);
    }
}

impl TokenCache {
    fn reload(&mut self, file: &TokenFile) {
        self.checked_at = Instant::now();
        let problem = self.try_reload(file).err().map(|error| error.to_string());
        match &problem {
            _ if problem == self.problem => {}
            Some(error) => {
                tracing::warn!(error, "cannot load the token file; rejecting all tokens")
            }
            None => tracing::info!("the token file is usable again"),
        }
        self.problem = problem;
    }

    fn try_reload(&mut self, file: &TokenFile) -> Result<(), TokensError> {
        match file.read()?.filter(|text| !text.is_empty()) {
            text if text == self.text => {}
            // a file that is being replaced is briefly missing or empty
            None => {
                let (path, reason) = (file.path().into(), "it is missing or empty".into());
                return Err(TokensError::Malformed { path, reason });
            }
            Some(text) => {
                let grants = file.parse(&text)?.into_iter();
                self.grants = grants.map(|grant| (grant.hash.clone(), Arc::new(grant))).collect();
                self.text = Some(text);
            }
        }
        Ok(())
    }
}
