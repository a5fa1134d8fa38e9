//! A file that gets what a run finds out. It is made before the run begins, so that ten minutes are not lost to a wrong path.

use std::{
    fs::{self, File, OpenOptions},
    io::{ErrorKind, Write as _},
    path::{Path, PathBuf},
};

use crate::exit::{Exit, Failed};

/// An open file that is empty, or not yet written over. If nothing comes, it is as if it had never been opened.
#[derive(Debug)]
pub struct Sheet {
    path: PathBuf,
    file: File,
    is_new: bool,
    is_written: bool,
}

impl Sheet {
    /// For what cannot be had again: a file that exists is refused.
    pub fn new_file(path: &Path) -> Result<Sheet, Failed> {
        Self::open(path, OpenOptions::new().write(true).create_new(true), true)
    }

    /// For what can be made again from a saved report: a file that exists is written over.
    pub fn any_file(path: &Path) -> Result<Sheet, Failed> {
        let is_new = !path.exists();
        Self::open(path, OpenOptions::new().write(true).create(true).truncate(false), is_new)
    }

    fn open(path: &Path, how: &OpenOptions, is_new: bool) -> Result<Sheet, Failed> {
        let file = how.open(path).map_err(|error| {
            let failed = Failed::new(Exit::Refused, format!("{}: {error}", path.display()));
            match error.kind() {
                ErrorKind::AlreadyExists => {
                    failed.hint("another name; a measurement is not written over")
                }
                _ => failed,
            }
        })?;
        Ok(Sheet { path: path.into(), file, is_new, is_written: false })
    }

    /// Writes all of it and says so on stderr.
    pub fn write(mut self, text: &str) -> Result<(), Failed> {
        self.is_written = true;
        let written = self.file.set_len(0).and_then(|()| self.file.write_all(text.as_bytes()));
        let path = self.path.display();
        written.map_err(|error| Failed::new(Exit::Other, format!("{path}: {error}")))?;
        eprintln!("written: {path}");
        Ok(())
    }
}

impl Drop for Sheet {
    fn drop(&mut self) {
        if self.is_new && !self.is_written {
            let _ = fs::remove_file(&self.path); // an empty file is a nuisance and no harm
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What was there stays until there is something better; what was not there is gone again if nothing came.
    #[test]
    fn nothing_is_lost_and_nothing_left_behind() {
        let folder = tempfile::tempdir().unwrap();
        let [old, new] = ["old", "new"].map(|name| folder.path().join(name));
        fs::write(&old, "a long measurement").unwrap();
        assert_eq!(Sheet::new_file(&old).unwrap_err().exit, Exit::Refused);
        assert_eq!(Sheet::any_file(folder.path()).unwrap_err().exit, Exit::Refused);
        drop(Sheet::any_file(&old).unwrap());
        drop(Sheet::any_file(&new).unwrap());
        drop(Sheet::new_file(&new).unwrap());
        assert!(!new.exists());
        assert_eq!(fs::read_to_string(&old).unwrap(), "a long measurement");
        Sheet::any_file(&old).unwrap().write("short").unwrap();
        Sheet::new_file(&new).unwrap().write("report").unwrap();
        assert_eq!([old, new].map(|path| fs::read_to_string(path).unwrap()), ["short", "report"]);
    }
}
