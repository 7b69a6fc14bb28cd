//! Runs [`replace`] on a simulated disk, and checks every state that a power cut can leave.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use super::*;

const PATH: &str = "data/flags";
const OLD: &[u8] = b"old record";
const NEW: &[u8] = b"the new record";

/// The contents of all files on the simulated disk after a restart, by path.
type Files = BTreeMap<PathBuf, Vec<u8>>;

#[derive(Clone, Default)]
struct Inode {
    data: Vec<u8>,
    /// The length of the prefix of `data` that is durable.
    synced: usize,
}

impl Inode {
    /// Returns every possible content of this file after a power failure. Unsynced data may be truncated or
    /// read as zeros.
    fn outcomes(&self) -> Vec<Vec<u8>> {
        let mut outcomes = Vec::new();
        for surviving_len in self.synced..=self.data.len() {
            let truncated = self.data[..surviving_len].to_vec();
            let mut zero_filled = truncated.clone();
            zero_filled.resize(self.data.len(), 0);
            outcomes.extend([truncated, zero_filled]);
        }
        outcomes
    }
}

/// An atomic update of directory entries. Each item links a file name to an inode, or removes the name if the
/// inode is `None`.
type DirectoryChange = Vec<(PathBuf, Option<usize>)>;

/// The bit mask for [`State::names`] that selects all unsynced changes.
const ALL_CHANGES: usize = usize::MAX;

#[derive(Default)]
struct State {
    inodes: Vec<Inode>,
    durable_names: BTreeMap<PathBuf, usize>,
    unsynced_changes: Vec<DirectoryChange>,
    /// The number of file system calls made so far.
    steps: usize,
    /// The sequence number of the file system call that should fail with an I/O error, if any.
    failing_step: Option<usize>,
    /// Every state that the disk could be in if power had failed at any earlier point.
    outcomes_so_far: BTreeSet<Files>,
}

impl State {
    /// Returns the directory entries that remain if only some of the unsynced changes reach the disk. Bit `i`
    /// of `kept` is set if change `i` reaches the disk.
    fn names(&self, kept: usize) -> BTreeMap<PathBuf, usize> {
        let mut names = self.durable_names.clone();
        for (bit, change) in self.unsynced_changes.iter().enumerate() {
            let reaches_disk = kept & (1 << bit) != 0;
            if !reaches_disk {
                continue;
            }
            for (path, inode) in change {
                match inode {
                    Some(inode) => names.insert(path.clone(), *inode),
                    None => names.remove(path),
                };
            }
        }
        names
    }

    fn find(&self, path: &Path) -> io::Result<usize> {
        match self.names(ALL_CHANGES).get(path) {
            Some(inode) => Ok(*inode),
            None => Err(ErrorKind::NotFound.into()),
        }
    }

    /// Returns all states that a power cut could leave at this point. Any subset of the directory changes may
    /// survive.
    fn outcomes(&self) -> BTreeSet<Files> {
        let mut all = BTreeSet::new();
        for kept in 0..1 << self.unsynced_changes.len() {
            let mut outcomes = vec![Files::new()];
            for (path, inode) in self.names(kept) {
                let contents = self.inodes[inode].outcomes();
                outcomes = with_each_content(&outcomes, &path, &contents);
            }
            all.extend(outcomes);
        }
        all
    }
}

/// Returns every combination of one of the `outcomes` with one of the `contents` for the file at `path`.
fn with_each_content(outcomes: &[Files], path: &Path, contents: &[Vec<u8>]) -> Vec<Files> {
    let mut combinations = Vec::new();
    for files in outcomes {
        for content in contents {
            let mut files = files.clone();
            files.insert(path.to_owned(), content.clone());
            combinations.push(files);
        }
    }
    combinations
}

#[derive(Clone, Default)]
struct SimulatedDisk(Rc<RefCell<State>>);

impl SimulatedDisk {
    fn with(files: &Files) -> Self {
        let inodes = files.values().map(|data| Inode { data: data.clone(), synced: data.len() }).collect();
        let durable_names = files.keys().cloned().zip(0..).collect();
        let state = State { inodes, durable_names, ..State::default() };
        Self(Rc::new(RefCell::new(state)))
    }

    /// Records what a power cut would leave now. Then performs one file system call, unless that call should fail.
    fn step<T>(&self, call: impl FnOnce(&mut State) -> io::Result<T>) -> io::Result<T> {
        let state = &mut *self.0.borrow_mut();
        state.outcomes_so_far.extend(state.outcomes());

        state.steps += 1;
        if state.failing_step == Some(state.steps) {
            return Err(ErrorKind::StorageFull.into());
        }
        call(state)
    }
}

struct SimulatedFile {
    disk: SimulatedDisk,
    inode: usize,
}

impl Write for SimulatedFile {
    /// Writes only a few bytes per call, so that saving a record requires several calls.
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let chunk = &bytes[..bytes.len().min(5)];
        self.disk.step(|state| state.inodes[self.inode].data.write(chunk))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Disk for SimulatedDisk {
    type File = SimulatedFile;

    fn remove(&mut self, path: &Path) -> io::Result<()> {
        self.step(|state| {
            state.find(path)?;
            state.unsynced_changes.push(vec![(path.into(), None)]);
            Ok(())
        })
    }

    fn create_new(&mut self, path: &Path) -> io::Result<SimulatedFile> {
        self.step(|state| {
            if state.find(path).is_ok() {
                return Err(ErrorKind::AlreadyExists.into());
            }
            let inode = state.inodes.len();
            state.inodes.push(Inode::default());
            state.unsynced_changes.push(vec![(path.into(), Some(inode))]);
            Ok(SimulatedFile { disk: self.clone(), inode })
        })
    }

    fn sync_file(&mut self, file: &SimulatedFile) -> io::Result<()> {
        self.step(|state| {
            let inode = &mut state.inodes[file.inode];
            inode.synced = inode.data.len();
            Ok(())
        })
    }

    fn rename(&mut self, from: &Path, to: &Path) -> io::Result<()> {
        self.step(|state| {
            let inode = state.find(from)?;
            state.unsynced_changes.push(vec![(from.into(), None), (to.into(), Some(inode))]);
            Ok(())
        })
    }

    fn sync_directory(&mut self, path: &Path) -> io::Result<()> {
        assert_eq!(Some(path), Path::new(PATH).parent());
        self.step(|state| {
            state.durable_names = state.names(ALL_CHANGES);
            state.unsynced_changes.clear();
            Ok(())
        })
    }
}

/// Returns the contents that the file at `PATH` has in the given outcomes. `None` stands for a missing file.
fn records(outcomes: &BTreeSet<Files>) -> BTreeSet<Option<&[u8]>> {
    outcomes.iter().map(|files| files.get(Path::new(PATH)).map(Vec::as_slice)).collect()
}

/// Saves `record` on a simulated disk that contains `files`. Asserts that a power failure at any step leaves
/// either the old or the new record. Returns all disk states that such a failure could leave.
fn save_with_power_cuts(files: &Files, record: &[u8]) -> BTreeSet<Files> {
    let mut disk = SimulatedDisk::with(files);
    replace(&mut disk, Path::new(PATH), record).unwrap();
    let state = disk.0.take();
    let old = files.get(Path::new(PATH)).map(Vec::as_slice);
    assert_eq!(records(&state.outcomes_so_far), [old, Some(record)].into(), "a cut during the save");
    assert_eq!(records(&state.outcomes()), [Some(record)].into(), "a cut after the save");
    state.outcomes_so_far
}

#[test]
fn power_cut_at_any_step_leaves_the_old_or_the_new_record() {
    for files in [Files::new(), Files::from([(PATH.into(), OLD.to_vec())])] {
        for after_restart in save_with_power_cuts(&files, NEW) {
            save_with_power_cuts(&after_restart, b"next");
        }
    }
}

#[test]
fn io_error_at_any_step_is_reported_and_leaves_a_complete_record() {
    let files = Files::from([(PATH.into(), OLD.to_vec())]);
    let mut healthy = SimulatedDisk::with(&files);
    replace(&mut healthy, Path::new(PATH), NEW).unwrap();
    for step in 1..=healthy.0.take().steps {
        let mut disk = SimulatedDisk::with(&files);
        disk.0.borrow_mut().failing_step = Some(step);
        let error = replace(&mut disk, Path::new(PATH), NEW).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::StorageFull, "step {step}");
        {
            let state = disk.0.borrow();
            assert!(records(&state.outcomes()).is_subset(&[Some(OLD), Some(NEW)].into()), "step {step}");
            assert_eq!(state.names(ALL_CHANGES).len(), 1, "step {step} left a temporary file");
        }
        replace(&mut disk, Path::new(PATH), b"next").unwrap();
        assert_eq!(records(&disk.0.take().outcomes()), [Some(&b"next"[..])].into(), "step {step}");
    }
}
