//! The Unix sockets that commands use to reach local nodes. Each node has one socket file, in a directory
//! that is private to its user.

use std::ffi::OsString;
use std::fs::DirBuilder;
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::unistd::Uid;
use socket2::{Domain, SockAddr, Socket, Type};
use tokio::time::sleep;

/// Maximum number of connections waiting to be accepted.
const BACKLOG: i32 = 64;

/// Interval between checks that the socket file still exists.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The directory that contains the sockets of agents running as root or as a system service.
const SYSTEM_DIRECTORY: &str =
    if cfg!(target_os = "linux") { "/run/memberlist" } else { "/var/run/memberlist" };

/// Returns the socket directory of the current user.
pub fn directory() -> PathBuf {
    directories().remove(0)
}

/// Returns the directories to search for agent sockets: the current user's socket directory and, under sudo,
/// the socket directory of the user who ran sudo.
fn directories() -> Vec<PathBuf> {
    let caller = std::env::var("SUDO_UID").ok().and_then(|id| id.parse().ok());
    directories_of(nix::unistd::geteuid(), caller.map(Uid::from_raw), std::env::var_os("XDG_RUNTIME_DIR"))
}

/// Returns the socket directories for a user.
///
/// The directories must be the same in all of the user's shells and background processes. That rules out
/// `/run/user`, which systemd removes when the last session ends. The paths must also be short, because
/// socket paths have a length limit and `$TMPDIR` would use half of it on macOS.
fn directories_of(user: Uid, caller: Option<Uid>, runtime_dir: Option<OsString>) -> Vec<PathBuf> {
    let given = runtime_dir.map(PathBuf::from);
    if let Some(dir) = given.filter(|dir| !dir.as_os_str().is_empty() && !dir.starts_with("/run/user")) {
        return vec![dir.join("memberlist")];
    }
    let of = |user: Uid| {
        if user.is_root() { SYSTEM_DIRECTORY.into() } else { format!("/tmp/memberlist-{user}").into() }
    };
    let caller = caller.filter(|caller| user.is_root() && !caller.is_root());
    [Some(user), caller].into_iter().flatten().map(of).collect()
}

/// Returns the socket path for the current user's agent with this name.
pub fn of(name: &str) -> PathBuf {
    directory().join(file(name))
}

fn file(name: &str) -> String {
    let escape = |byte: u8| match byte {
        b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'_' | b'.' => char::from(byte).to_string(),
        _ => format!("%{byte:02x}"),
    };
    name.bytes().map(escape).collect::<String>() + ".sock"
}

/// Returns the agent name encoded in a socket path.
pub fn name(socket: &Path) -> Option<String> {
    let (mut name, text) = (Vec::new(), socket.file_stem()?.to_str()?);
    let mut bytes = text.bytes();
    while let Some(byte) = bytes.next() {
        let mut escaped =
            || u8::from_str_radix(std::str::from_utf8(&[bytes.next()?, bytes.next()?]).ok()?, 16).ok();
        name.push(if byte == b'%' { escaped()? } else { byte });
    }
    String::from_utf8(name).ok()
}

/// Finds the socket of the agent with this name.
pub fn find(name: &str) -> Option<PathBuf> {
    let directories = directories().into_iter().filter(|directory| is_private(directory));
    directories.map(|directory| directory.join(file(name))).find(|socket| socket.exists())
}

/// Returns the sockets on which an agent is listening.
pub fn alive() -> Vec<PathBuf> {
    let directories = directories().into_iter().filter(|directory| is_private(directory));
    let files =
        directories.flat_map(|directory| std::fs::read_dir(directory).into_iter().flatten().flatten());
    let sockets = files.map(|entry| entry.path());
    let sockets = sockets.filter(|path| path.extension().is_some_and(|extension| extension == "sock"));
    let mut alive: Vec<_> = sockets.filter(|path| UnixStream::connect(path).is_ok()).collect();
    alive.sort_unstable();
    alive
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
    if UnixStream::connect(path).is_ok() {
        let why = "another agent is listening on this socket; give each agent its own --name or --socket, \
            and each application its own MEMBERLIST_NAME or MEMBERLIST_SOCKET";
        // The other agent may be this node's previous process, which is still leaving.
        return Err(io::Error::new(io::ErrorKind::AddrInUse, format!("{}: {why}", path.display())));
    }
    match std::fs::symlink_metadata(path) {
        Ok(found) if std::os::unix::fs::FileTypeExt::is_socket(&found.file_type()) => {
            std::fs::remove_file(path).map_err(with_path)?;
        }
        Ok(_) => {
            let why = format!("{} exists and is not a socket", path.display());
            return Err(io::Error::new(io::ErrorKind::InvalidInput, why));
        }
        Err(_) => {}
    }
    let bound = || {
        let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
        socket.bind(&SockAddr::unix(path)?)?;
        // Clients cannot connect before `listen`, so setting the permissions here is not a race.
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600))?;
        socket.listen(BACKLOG)?;
        Ok(UnixListener::from(socket))
    };
    bound().map_err(with_path)
}

/// The path of a socket file, with the file's device and inode numbers. The device and inode are compared
/// before the file is removed, so that another agent's socket is never deleted.
pub(super) struct SocketFile(PathBuf, Option<(u64, u64)>);

impl SocketFile {
    pub(super) fn new(path: PathBuf) -> Self {
        let is = identity(&path);
        Self(path, is)
    }

    /// Waits until the file is deleted.
    pub(super) async fn deleted(&self) {
        loop {
            sleep(CHECK_INTERVAL).await;
            if identity(&self.0).is_none() {
                return;
            }
        }
    }

    /// Removes the file, unless another agent has replaced it.
    pub(super) fn remove(self) {
        if self.1.is_some() && identity(&self.0) == self.1 {
            let _ = std::fs::remove_file(self.0);
        }
    }
}

fn identity(path: &Path) -> Option<(u64, u64)> {
    std::fs::symlink_metadata(path).ok().map(|file| (file.dev(), file.ino()))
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
    let Ok(found) = std::fs::symlink_metadata(directory) else { return false };
    let owner = found.uid();
    let known =
        owner == nix::unistd::geteuid().as_raw() || directory.ends_with(format!("memberlist-{owner}"));
    let parent = directory.parent().and_then(|parent| std::fs::metadata(parent).ok());
    found.is_dir()
        && found.mode() & 0o077 == 0
        && (known || parent.is_some_and(|parent| parent.mode() & 0o002 == 0))
}

#[cfg(test)]
mod tests {
    use super::*;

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
        let (root, anna) = (Uid::from_raw(0), Uid::from_raw(501));
        let of = |user, caller, dir: &str| {
            let directories = directories_of(user, caller, (!dir.is_empty()).then(|| dir.into()));
            directories.iter().map(|directory| directory.display().to_string()).collect::<Vec<_>>().join(" ")
        };
        for dir in ["", "/run/user/501"] {
            assert_eq!(of(anna, None, dir), "/tmp/memberlist-501");
            assert_eq!(of(anna, Some(root), dir), "/tmp/memberlist-501");
            assert_eq!(of(root, Some(root), dir), SYSTEM_DIRECTORY);
            assert_eq!(of(root, Some(anna), dir), format!("{SYSTEM_DIRECTORY} /tmp/memberlist-501"));
        }
        assert_eq!(of(root, Some(anna), "/srv/run"), "/srv/run/memberlist");
        // Host names have at most 64 bytes, and macOS limits socket paths to 103 bytes.
        assert!(Path::new(&of(anna, None, "")).join(file(&"x".repeat(64))).as_os_str().len() < 104);
    }

    #[test]
    fn socket_directory_of_another_user_is_not_trusted() {
        let process = std::process::id();
        let is_trusted = |name: String, mode, owner| {
            let directory = Path::new("/tmp").join(name);
            DirBuilder::new().mode(mode).create(&directory).unwrap();
            std::os::unix::fs::chown(&directory, owner, None).unwrap();
            let trusted = is_private(&directory);
            std::fs::remove_dir(&directory).unwrap();
            trusted
        };
        assert!(is_trusted(format!("memberlist-closed-{process}"), 0o700, None));
        assert!(!is_trusted(format!("memberlist-open-{process}"), 0o750, None));
        // Only root can change the owner of a directory.
        if nix::unistd::geteuid().is_root() {
            assert!(is_trusted(format!("memberlist-{process}"), 0o700, Some(process)));
            assert!(!is_trusted(format!("memberlist-{process}"), 0o700, Some(process + 1)));
        }
    }

    #[test]
    fn socket_file_of_a_successor_is_not_removed() {
        let path = std::env::temp_dir().join(format!("memberlist-successor-{}", std::process::id()));
        std::fs::write(&path, "").unwrap();
        let (own, other) = (SocketFile::new(path.clone()), path.with_extension("new"));
        std::fs::write(&other, "").unwrap();
        std::fs::rename(&other, &path).unwrap();
        own.remove();
        assert!(path.exists());
        SocketFile::new(path.clone()).remove();
        assert!(!path.exists());
    }
}
