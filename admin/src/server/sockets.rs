//! The Unix sockets that commands use to reach local nodes. Each node has one socket file, in a directory
//! that is private to its user.

use std::ffi::OsString;
use std::fs::{self, DirBuilder, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileTypeExt, MetadataExt, PermissionsExt};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::unistd::{Uid, geteuid};
use socket2::{Domain, SockAddr, Socket, Type};
use tokio::time::sleep;

/// Maximum number of connections waiting to be accepted.
const BACKLOG: i32 = 64;

/// Interval between checks that the socket file still exists.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The directory that contains the sockets of agents running as root or as a system service.
const SYSTEM_DIRECTORY: &str =
    if cfg!(target_os = "linux") { "/run/memberlist" } else { "/var/run/memberlist" };

/// The permission bits that give the group or other users any access.
const GROUP_OR_OTHER_ACCESS: u32 = 0o077;

/// The permission bit that lets every user write.
const WORLD_WRITABLE: u32 = 0o002;

/// Returns the socket directory of the current user.
pub fn directory() -> PathBuf {
    directories().remove(0)
}

/// Returns the directories to search for agent sockets: the current user's socket directory and, under sudo,
/// the socket directory of the user who ran sudo.
fn directories() -> Vec<PathBuf> {
    let sudo_user = std::env::var("SUDO_UID").ok().and_then(|id| id.parse().ok()).map(Uid::from_raw);
    let runtime_dir = std::env::var_os("XDG_RUNTIME_DIR");
    directories_of(geteuid(), sudo_user, runtime_dir)
}

/// Returns the socket directories for a user.
///
/// The directories must be the same in all of the user's shells and background processes. That rules out
/// `/run/user`, which systemd removes when the last session ends. The paths must also be short, because
/// socket paths have a length limit and `$TMPDIR` would use half of it on macOS.
fn directories_of(user: Uid, sudo_user: Option<Uid>, runtime_dir: Option<OsString>) -> Vec<PathBuf> {
    if let Some(runtime_dir) = runtime_dir.map(PathBuf::from)
        && !runtime_dir.as_os_str().is_empty()
        && !runtime_dir.starts_with("/run/user")
    {
        return vec![runtime_dir.join("memberlist")];
    }

    let mut directories = vec![default_directory(user)];
    if let Some(sudo_user) = sudo_user
        && user.is_root()
        && !sudo_user.is_root()
    {
        directories.push(default_directory(sudo_user));
    }
    directories
}

fn default_directory(user: Uid) -> PathBuf {
    if user.is_root() { SYSTEM_DIRECTORY.into() } else { format!("/tmp/memberlist-{user}").into() }
}

/// Returns those of the [`directories`] in which no other user can have placed a socket.
fn private_directories() -> impl Iterator<Item = PathBuf> {
    directories().into_iter().filter(|directory| is_private(directory))
}

/// Returns the socket path for the current user's agent with this name.
pub fn of(name: &str) -> PathBuf {
    directory().join(file_name(name))
}

/// Returns the name of an agent's socket file. Special characters are percent-encoded.
fn file_name(agent_name: &str) -> String {
    let encode = |byte: u8| match byte {
        b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'_' | b'.' => char::from(byte).to_string(),
        _ => format!("%{byte:02x}"),
    };
    let encoded_name: String = agent_name.bytes().map(encode).collect();
    encoded_name + ".sock"
}

/// Returns the agent name encoded in a socket path.
pub fn name(socket: &Path) -> Option<String> {
    let mut encoded = socket.file_stem()?.to_str()?.bytes();
    let mut decoded = Vec::new();
    while let Some(byte) = encoded.next() {
        if byte == b'%' {
            let digits = [encoded.next()?, encoded.next()?];
            decoded.push(parse_hex_byte(digits)?);
        } else {
            decoded.push(byte);
        }
    }
    String::from_utf8(decoded).ok()
}

fn parse_hex_byte(digits: [u8; 2]) -> Option<u8> {
    let digits = std::str::from_utf8(&digits).ok()?;
    u8::from_str_radix(digits, 16).ok()
}

/// Finds the socket of the agent with this name.
pub fn find(name: &str) -> Option<PathBuf> {
    private_directories().map(|directory| directory.join(file_name(name))).find(|socket| socket.exists())
}

/// Returns the sockets on which an agent is listening.
pub fn alive() -> Vec<PathBuf> {
    let mut sockets = Vec::new();
    for directory in private_directories() {
        let Ok(entries) = fs::read_dir(directory) else { continue };
        for entry in entries.flatten() {
            let path = entry.path();
            let is_named_like_socket = path.extension().is_some_and(|extension| extension == "sock");
            if is_named_like_socket && has_listener(&path) {
                sockets.push(path);
            }
        }
    }

    sockets.sort_unstable();
    sockets
}

fn has_listener(path: &Path) -> bool {
    UnixStream::connect(path).is_ok()
}

/// Listens on a socket that only the current user can connect to. Replaces a stale socket file left by a
/// killed agent.
///
/// # Errors
/// The error names the path. Its kind is `AddrInUse` if another process is listening.
pub fn listen(path: &Path) -> io::Result<UnixListener> {
    let with_path = |error: io::Error| {
        io::Error::new(error.kind(), format!("cannot listen on {}: {error}", path.display()))
    };
    if path.starts_with(directory()) {
        create_directory().map_err(with_path)?;
    }

    if has_listener(path) {
        let reason = "another agent is listening on this socket; give each agent its own --name or --socket, \
            and each application its own MEMBERLIST_NAME or MEMBERLIST_SOCKET";
        // The other agent may be this node's previous process, which is still leaving.
        return Err(io::Error::new(io::ErrorKind::AddrInUse, format!("{}: {reason}", path.display())));
    }
    if let Ok(existing) = fs::symlink_metadata(path) {
        if !existing.file_type().is_socket() {
            let message = format!("{} exists and is not a socket", path.display());
            return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
        }
        fs::remove_file(path).map_err(with_path)?;
    }

    bind_private(path).map_err(with_path)
}

fn bind_private(path: &Path) -> io::Result<UnixListener> {
    let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    socket.bind(&SockAddr::unix(path)?)?;
    // Clients cannot connect before `listen`, so setting the permissions here is not a race.
    fs::set_permissions(path, Permissions::from_mode(0o600))?;
    socket.listen(BACKLOG)?;
    Ok(UnixListener::from(socket))
}

/// A socket file that this process has created.
pub(super) struct SocketFile {
    path: PathBuf,
    /// The ID is compared before the file is removed, so that another agent's socket is never deleted.
    id: Option<FileId>,
}

impl SocketFile {
    pub(super) fn new(path: PathBuf) -> Self {
        let id = FileId::of(&path);
        Self { path, id }
    }

    /// Waits until the file is deleted.
    pub(super) async fn deleted(&self) {
        loop {
            sleep(CHECK_INTERVAL).await;
            if FileId::of(&self.path).is_none() {
                return;
            }
        }
    }

    /// Removes the file, unless another agent has replaced it.
    pub(super) fn remove(self) {
        if self.id.is_some() && FileId::of(&self.path) == self.id {
            let _ = fs::remove_file(self.path);
        }
    }
}

/// Distinguishes a file from a later file at the same path.
#[derive(PartialEq)]
struct FileId {
    device: u64,
    inode: u64,
}

impl FileId {
    fn of(path: &Path) -> Option<Self> {
        let metadata = fs::symlink_metadata(path).ok()?;
        Some(Self { device: metadata.dev(), inode: metadata.ino() })
    }
}

/// Creates the socket directory and checks that it is private.
fn create_directory() -> io::Result<()> {
    let directory = directory();
    DirBuilder::new().recursive(true).mode(0o700).create(&directory)?;
    if is_private(&directory) {
        return Ok(());
    }
    Err(io::Error::new(
        io::ErrorKind::PermissionDenied,
        "the directory is accessible to or owned by another user",
    ))
}

/// Returns whether a socket directory is private, meaning that no other user can have placed a socket in it.
///
/// If the parent directory is world-writable, as `/tmp` is, the directory must be owned by the current user
/// or by the user whose UID appears in the directory's name. Under any other parent, every owner is accepted,
/// because the directory may belong to a service account.
fn is_private(directory: &Path) -> bool {
    let Ok(metadata) = fs::symlink_metadata(directory) else { return false };
    if !metadata.is_dir() || metadata.mode() & GROUP_OR_OTHER_ACCESS != 0 {
        return false;
    }

    let owner = metadata.uid();
    let has_expected_owner =
        owner == geteuid().as_raw() || directory.ends_with(format!("memberlist-{owner}"));
    let parent = directory.parent().and_then(|parent| fs::metadata(parent).ok());
    let is_parent_protected = parent.is_some_and(|parent| parent.mode() & WORLD_WRITABLE == 0);
    has_expected_owner || is_parent_protected
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the socket directories, separated by spaces. An empty `runtime_dir` stands for an unset variable.
    fn list_directories(user: Uid, sudo_user: Option<Uid>, runtime_dir: &str) -> String {
        let runtime_dir = if runtime_dir.is_empty() { None } else { Some(runtime_dir.into()) };
        let directories = directories_of(user, sudo_user, runtime_dir);
        let paths: Vec<_> = directories.iter().map(|directory| directory.display().to_string()).collect();
        paths.join(" ")
    }

    #[test]
    fn any_agent_name_round_trips_through_its_socket_path() {
        for text in ["n1", "a.b-c_d", "Jürgen Müller", "../x%2f"] {
            let socket = of(text);
            assert_eq!(socket.parent(), Some(&*directory()));
            assert_eq!(name(&socket).as_deref(), Some(text));
        }
    }

    #[test]
    fn socket_directory_is_independent_of_logins_and_found_under_sudo() {
        let root = Uid::from_raw(0);
        let anna = Uid::from_raw(501);
        for dir in ["", "/run/user/501"] {
            assert_eq!(list_directories(anna, None, dir), "/tmp/memberlist-501");
            assert_eq!(list_directories(anna, Some(root), dir), "/tmp/memberlist-501");
            assert_eq!(list_directories(root, Some(root), dir), SYSTEM_DIRECTORY);
            assert_eq!(
                list_directories(root, Some(anna), dir),
                format!("{SYSTEM_DIRECTORY} /tmp/memberlist-501")
            );
        }
        assert_eq!(list_directories(root, Some(anna), "/srv/run"), "/srv/run/memberlist");
    }

    #[test]
    fn socket_path_of_the_longest_host_name_fits_on_macos() {
        // Host names have at most 64 bytes, and macOS limits socket paths to 103 bytes.
        let directory = list_directories(Uid::from_raw(501), None, "");
        let socket = Path::new(&directory).join(file_name(&"x".repeat(64)));
        assert!(socket.as_os_str().len() < 104);
    }

    #[test]
    fn socket_directory_of_another_user_is_not_trusted() {
        let process = std::process::id();
        let is_trusted = |name: String, mode, owner| {
            let directory = Path::new("/tmp").join(name);
            DirBuilder::new().mode(mode).create(&directory).unwrap();
            std::os::unix::fs::chown(&directory, owner, None).unwrap();
            let trusted = is_private(&directory);
            fs::remove_dir(&directory).unwrap();
            trusted
        };
        assert!(is_trusted(format!("memberlist-closed-{process}"), 0o700, None));
        assert!(!is_trusted(format!("memberlist-open-{process}"), 0o750, None));
        // Only root can change the owner of a directory.
        if geteuid().is_root() {
            assert!(is_trusted(format!("memberlist-{process}"), 0o700, Some(process)));
            assert!(!is_trusted(format!("memberlist-{process}"), 0o700, Some(process + 1)));
        }
    }

    #[test]
    fn socket_file_of_a_successor_is_not_removed() {
        let path = std::env::temp_dir().join(format!("memberlist-successor-{}", std::process::id()));
        fs::write(&path, "").unwrap();
        let original = SocketFile::new(path.clone());

        let successor = path.with_extension("new");
        fs::write(&successor, "").unwrap();
        fs::rename(&successor, &path).unwrap();
        original.remove();
        assert!(path.exists());

        SocketFile::new(path.clone()).remove();
        assert!(!path.exists());
    }
}
