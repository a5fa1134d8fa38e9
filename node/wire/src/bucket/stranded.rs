//! Finds the buckets that the removal of a datacenter would leave without owners.

use atoll_ring::DatacenterSet;

use super::Registry;

/// The number of bucket names in the message.
const NAMES_MAX: usize = 10;

impl Registry {
    /// Checks that every bucket is stored in one of the `remaining` datacenters.
    ///
    /// # Errors
    /// Returns a message that names the other buckets and the next step.
    pub fn check_datacenters_remain(&self, remaining: DatacenterSet) -> Result<(), String> {
        let live = self.entries().filter(|(_, entry)| !entry.dropped);
        let stranded: Vec<&str> = live
            .map(|(_, entry)| &entry.definition)
            .filter(|it| it.replication().datacenters.intersection(remaining).is_empty())
            .map(|definition| definition.name.as_str())
            .collect();
        if stranded.is_empty() {
            return Ok(());
        }
        let mut names = stranded[..stranded.len().min(NAMES_MAX)].join(", ");
        if stranded.len() > NAMES_MAX {
            names += &format!(" and {} more", stranded.len() - NAMES_MAX);
        }
        Err(format!(
            "the datacenter cannot be removed, because these buckets are pinned to no other: \
             {names}; copy their data to other buckets, from a backup if the datacenter is lost, \
             then drop them (`atoll bucket drop`)"
        ))
    }
}
