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
        let torn = (self.synced..=self.data.len()).flat_map(|len| {
            let mut zero_filled = self.data[..len].to_vec();
            zero_filled.resize(self.data.len(), 0);
            [self.data[..len].to_vec(), zero_filled]
        });
        torn.collect()
    }
}

/// An atomic update of directory entries. Each item links a file name to an inode, or removes the name if the
/// inode is `None`.
type DirectoryChange = Vec<(PathBuf, Option<usize>)>;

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
        let changes = self.unsynced_changes.iter().enumerate().filter(|(bit, _)| kept >> bit & 1 == 1);
        for (path, inode) in changes.flat_map(|(_, change)| change) {
            match inode {
                Some(inode) => names.insert(path.clone(), *inode),
                None => names.remove(path),
            };
        }
        names
    }

    fn find(&self, path: &Path) -> io::Result<usize> {
        Ok(*self.names(usize::MAX).get(path).ok_or(ErrorKind::NotFound)?)
    }

    /// Returns all states that a power cut could leave at this point. Any subset of the directory changes may
    /// survive.
    fn outcomes(&self) -> BTreeSet<Files> {
        let mut all = BTreeSet::new();
        for kept in 0..1 << self.unsynced_changes.len() {
            let mut outcomes = vec![Files::new()];
            for (path, inode) in self.names(kept) {
                let contents = self.inodes[inode].outcomes();
                let pairs = outcomes.iter().flat_map(|files| contents.iter().map(move |data| (files, data)));
                outcomes = pairs
                    .map(|(files, data)| {
                        files.clone().into_iter().chain([(path.clone(), data.clone())]).collect()
                    })
                    .collect();
            }
            all.extend(outcomes);
        }
        all
    }
}

#[derive(Clone, Default)]
struct SimulatedDisk(Rc<RefCell<State>>);

impl SimulatedDisk {
    fn with(files: &Files) -> Self {
        let inodes = files.values().map(|data| Inode { data: data.clone(), synced: data.len() }).collect();
        let durable_names = files.keys().cloned().zip(0..).collect();
        Self(Rc::new(RefCell::new(State { inodes, durable_names, ..State::default() })))
    }

    fn step<T>(&self, call: impl FnOnce(&mut State) -> io::Result<T>) -> io::Result<T> {
        let state = &mut *self.0.borrow_mut();
        state.outcomes_so_far.extend(state.outcomes());
        state.steps += 1;
        if state.failing_step == Some(state.steps) { Err(ErrorKind::StorageFull.into()) } else { call(state) }
    }
}

struct SimulatedFile {
    disk: SimulatedDisk,
    inode: usize,
}

impl Write for SimulatedFile {
    /// Writes only a few bytes per call, so that saving a record requires several calls.
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.disk.step(|state| state.inodes[self.inode].data.write(&bytes[..bytes.len().min(5)]))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Disk for SimulatedDisk {
    type File = SimulatedFile;

    fn remove(&mut self, path: &Path) -> io::Result<()> {
        self.step(|state| state.find(path).map(|_| state.unsynced_changes.push(vec![(path.into(), None)])))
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
            state.durable_names = state.names(usize::MAX);
            state.unsynced_changes.clear();
            Ok(())
        })
    }
}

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
            assert_eq!(state.names(usize::MAX).len(), 1, "step {step} left a temporary file");
        }
        replace(&mut disk, Path::new(PATH), b"next").unwrap();
        assert_eq!(records(&disk.0.take().outcomes()), [Some(&b"next"[..])].into(), "step {step}");
    }
}
