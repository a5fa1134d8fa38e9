//! Output files for benchmark reports. They are opened before the run so that an invalid path fails
//! immediately.

use std::{
    fs::{self, File, OpenOptions},
    io::{ErrorKind, Read as _, Write as _},
    path::{Path, PathBuf},
};

use crate::exit::{CliError, CliResult};

/// An open output file. If it is dropped unwritten, a new file is removed and an existing file is
/// left unchanged.
#[derive(Debug)]
pub struct ReportFile {
    path: PathBuf,
    file: File,
    /// True if this process has created the file and has not written it yet.
    is_placeholder: bool,
}

impl ReportFile {
    /// Creates a file for results that cannot be regenerated. Fails if the file exists.
    pub fn create_new(path: &Path) -> CliResult<ReportFile> {
        Self::open(path, OpenOptions::new().write(true).create_new(true), true)
    }

    /// Opens a file for output that can be regenerated from a saved report. An existing file is
    /// overwritten by [`Self::write`], unless it has JSON and so may be a report.
    pub fn create_or_overwrite(path: &Path) -> CliResult<ReportFile> {
        let mut first = [0];
        if path.is_file()
            && File::open(path).and_then(|mut file| file.read_exact(&mut first)).is_ok()
            && first == *b"{"
        {
            return Self::create_new(path);
        }
        let is_new = !path.exists();
        Self::open(path, OpenOptions::new().write(true).create(true).truncate(false), is_new)
    }

    fn open(path: &Path, options: &OpenOptions, is_new: bool) -> CliResult<ReportFile> {
        let file = options.open(path).map_err(|error| {
            let failed = CliError::refused(format!("cannot create {}: {error}", path.display()));
            match error.kind() {
                ErrorKind::AlreadyExists => {
                    failed.hint("choose another file name; saved reports are never overwritten")
                }
                _ => failed,
            }
        })?;
        Ok(ReportFile { path: path.into(), file, is_placeholder: is_new })
    }

    /// Replaces the file's contents and prints its path to stderr.
    pub fn write(mut self, text: &str) -> CliResult {
        self.is_placeholder = false;
        let written = self.file.set_len(0).and_then(|()| self.file.write_all(text.as_bytes()));
        let path = self.path.display();
        written.map_err(|error| CliError::other(format!("cannot write {path}: {error}")))?;
        eprintln!("written: {path}");
        Ok(())
    }
}

impl Drop for ReportFile {
    fn drop(&mut self) {
        if self.is_placeholder {
            let _ = fs::remove_file(&self.path); // best effort; an empty file is harmless
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::exit::Exit;

    #[test]
    fn unwritten_file_keeps_old_contents_or_is_removed() {
        let dir = tempfile::tempdir().unwrap();
        let [old, new] = ["old", "new"].map(|name| dir.path().join(name));
        fs::write(&old, "a long measurement").unwrap();
        assert_eq!(ReportFile::create_new(&old).unwrap_err().exit, Exit::Refused);
        assert_eq!(ReportFile::create_or_overwrite(dir.path()).unwrap_err().exit, Exit::Refused);
        drop(ReportFile::create_or_overwrite(&old).unwrap());
        drop(ReportFile::create_or_overwrite(&new).unwrap());
        drop(ReportFile::create_new(&new).unwrap());
        assert!(!new.exists());
        assert_eq!(fs::read_to_string(&old).unwrap(), "a long measurement");
        ReportFile::create_or_overwrite(&old).unwrap().write("short").unwrap();
        ReportFile::create_new(&new).unwrap().write("report").unwrap();
        assert_eq!([old, new].map(|path| fs::read_to_string(path).unwrap()), ["short", "report"]);
    }

    #[test]
    fn page_does_not_replace_a_report() {
        let report = tempfile::NamedTempFile::new().unwrap();
        fs::write(&report, "{}").unwrap();
        assert_eq!(ReportFile::create_or_overwrite(report.path()).unwrap_err().exit, Exit::Refused);
    }
}
