//! The system's DNS settings: the hosts file, the servers and the search domains.

use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};
use std::{fs, io};

use hickory_resolver::Hosts;
use hickory_resolver::config::{ResolveHosts, ResolverConfig, ResolverOpts};
use hickory_resolver::proto::rr::Name;
use hickory_resolver::system_conf::read_system_conf;
use memberlist_protocol::internal::lock;

/// The timeout after which a DNS query is retried.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct Setup {
    pub(super) config: ResolverConfig,
    pub(super) options: ResolverOpts,
    pub(super) hosts: Arc<Hosts>,
    /// The error that occurred while reading the system's DNS settings, if any. After such an error, no DNS
    /// server is available.
    pub(super) config_error: Option<String>,
}

impl Setup {
    /// Reads the system's configuration files. This function blocks.
    pub(super) fn read(hosts: &Mutex<HostsFile>) -> Self {
        let hosts = lock(hosts).read();
        match read_system_conf() {
            Ok((config, system)) => Self { config, options: options(system), hosts, config_error: None },
            // The hosts file may be enough.
            Err(error) => Self { hosts, config_error: Some(error.to_string()), ..Self::default() },
        }
    }

    /// Returns the fully qualified names to try for `name`, in the order that resolv.conf(5) specifies.
    pub(super) fn candidates(&self, name: &str) -> io::Result<Vec<Name>> {
        let parsed = if name.is_ascii() { Name::from_ascii(name) } else { Name::from_utf8(name) };
        let name = parsed.map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error.to_string()))?;
        if name.is_fqdn() {
            return Ok(vec![name]);
        }
        // The host's own domain is searched only if there are no search domains.
        let own = if self.config.search.is_empty() { self.config.domain.as_slice() } else { &[] };
        let mut names: Vec<Name> = Vec::new();
        for domain in self.config.search.iter().chain(own) {
            // Skip names that exceed the length limit once the domain is appended.
            if let Ok(long) = name.clone().append_domain(domain)
                && !names.contains(&long)
            {
                names.push(long);
            }
        }
        let first = usize::from(name.num_labels()) > self.options.ndots || name.is_localhost();
        let mut plain = name;
        plain.set_fqdn(true);
        names.retain(|long| *long != plain);
        names.insert(if first { 0 } else { names.len() }, plain);
        Ok(names)
    }
}

pub(super) fn options(mut options: ResolverOpts) -> ResolverOpts {
    options.cache_size = 0;
    options.timeout = options.timeout.min(QUERY_TIMEOUT);
    // Otherwise hickory would read the hosts file for each lookup, on the node's thread.
    options.use_hosts_file = ResolveHosts::Never;
    options
}

/// A cache of the hosts file. The file is reloaded only after a change, because it may have a hundred
/// thousand lines.
pub(super) struct HostsFile {
    path: PathBuf,
    read: Option<(Stamp, Arc<Hosts>)>,
}

/// The metadata of the hosts file that is compared to detect whether the file has changed.
#[derive(PartialEq, Eq)]
struct Stamp {
    len: u64,
    modified: Option<SystemTime>,
    /// The file's inode number and ctime (seconds and nanoseconds). These values change when the file is
    /// replaced, even if the new file has the same modification time.
    #[cfg(unix)]
    inode: (u64, i64, i64),
}

impl Stamp {
    fn of(file: &fs::Metadata) -> Self {
        #[cfg(unix)]
        use std::os::unix::fs::MetadataExt;
        Self {
            len: file.len(),
            modified: file.modified().ok(),
            #[cfg(unix)]
            inode: (file.ino(), file.ctime(), file.ctime_nsec()),
        }
    }
}

impl Default for HostsFile {
    /// Uses the system's hosts file.
    fn default() -> Self {
        let path = match std::env::var_os("SystemRoot").filter(|_| cfg!(windows)) {
            Some(root) => PathBuf::from(root).join(r"System32\drivers\etc\hosts"),
            None => "/etc/hosts".into(),
        };
        Self { path, read: None }
    }
}

impl HostsFile {
    /// Returns the current entries of the hosts file. The result is empty if the file cannot be read.
    fn read(&mut self) -> Arc<Hosts> {
        // Get the metadata first, so that the next call detects a change made during the read.
        let Ok(stamp) = fs::metadata(&self.path).map(|file| Stamp::of(&file)) else {
            self.read = None;
            return Arc::default();
        };
        if let Some((_, hosts)) = self.read.as_ref().filter(|(last, _)| *last == stamp) {
            return hosts.clone();
        }
        let mut hosts = Hosts::default();
        // Decode lossily, because the parser would reject the whole file if a comment were not UTF-8.
        let text = fs::read(&self.path).map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
        if text.and_then(|text| hosts.read_hosts_conf(text.as_bytes())).is_err() {
            self.read = None;
            return Arc::default();
        }
        let hosts = Arc::new(hosts);
        self.read = Some((stamp, hosts.clone()));
        hosts
    }
}

#[cfg(test)]
mod tests {
    use hickory_resolver::proto::op::Query;
    use hickory_resolver::proto::rr::RecordType;

    use super::*;

    // On macOS and Windows, hickory has no parser for resolv.conf.
    #[cfg(target_os = "linux")]
    fn names(conf: &str, name: &str) -> Vec<String> {
        use hickory_resolver::system_conf::parse_resolv_conf;

        let (mut config, options) = parse_resolv_conf(format!("nameserver 127.0.0.1\n{conf}\n")).unwrap();
        // Override the domain of the host that runs the test.
        if !conf.contains("domain") {
            config.domain = Some(Name::from_ascii("own.example.").unwrap());
        }
        let setup = Setup { config, options, ..Setup::default() };
        setup.candidates(name).unwrap().iter().map(ToString::to_string).collect()
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn short_names_try_search_domains_first_and_long_names_last() {
        let two = "search one.example two.example";
        assert_eq!(names(two, "db"), ["db.one.example.", "db.two.example.", "db."]);
        assert_eq!(names(two, "db.x"), ["db.x.", "db.x.one.example.", "db.x.two.example."]);
        assert_eq!(names(two, "db.x."), ["db.x."]);
        // The configuration of a Kubernetes pod.
        let five = "search ns.svc.cluster.local\noptions ndots:5";
        assert_eq!(names(five, "db.other"), ["db.other.ns.svc.cluster.local.", "db.other."]);
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn domain_of_the_host_is_searched_only_without_search_domains() {
        assert_eq!(names("", "my_db"), ["my_db.own.example.", "my_db."]);
        assert_eq!(names("search one.example", "db"), ["db.one.example.", "db."]);
        assert_eq!(names("search .", "db"), ["db."]);
        assert_eq!(names("domain a.example", "db"), ["db.a.example.", "db."]);
        // The last directive wins.
        assert_eq!(names("domain a.example\nsearch one.example", "db"), ["db.one.example.", "db."]);
    }

    #[test]
    fn hosts_file_is_read_again_only_after_a_change() {
        let path = std::env::temp_dir().join(format!("memberlist-hosts-{}", std::process::id()));
        let mut file = HostsFile { path: path.clone(), read: None };
        let knows = |hosts: &Hosts, name: &str| {
            let query = Query::query(Name::from_ascii(name).unwrap(), RecordType::A);
            hosts.lookup_static_host(&query).is_some()
        };
        assert!(!knows(&file.read(), "db"), "there is no file yet");
        fs::write(&path, b"# B\xfcro\n10.0.0.1 db\n").unwrap();
        let first = file.read();
        assert!(knows(&first, "db") && Arc::ptr_eq(&first, &file.read()));
        fs::write(&path, "10.0.0.1 db2\n").unwrap();
        let second = file.read();
        assert!(knows(&second, "db2") && !knows(&second, "db"));
        fs::remove_file(&path).unwrap();
        assert!(!knows(&file.read(), "db2"));
    }
}
