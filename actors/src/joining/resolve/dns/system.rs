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

/// The settings that a lookup uses.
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
    pub(super) fn read(hosts_file: &Mutex<HostsFile>) -> Self {
        let hosts = lock(hosts_file).read();
        match read_system_conf() {
            Ok((config, options)) => {
                Self { config, options: adjust_options(options), hosts, config_error: None }
            }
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

        let mut names = self.with_search_domains(&name);
        // A name with at least `ndots` dots, and so with more than `ndots` labels, is first tried as it is.
        let tries_plain_name_first =
            usize::from(name.num_labels()) > self.options.ndots || name.is_localhost();
        let mut plain_name = name;
        plain_name.set_fqdn(true);

        names.retain(|name| *name != plain_name);
        if tries_plain_name_first {
            names.insert(0, plain_name);
        } else {
            names.push(plain_name);
        }
        Ok(names)
    }

    /// Returns `name` with each search domain appended, without duplicates.
    fn with_search_domains(&self, name: &Name) -> Vec<Name> {
        // The host's own domain is searched only if there are no search domains.
        let domains = if self.config.search.is_empty() {
            self.config.domain.as_slice()
        } else {
            self.config.search.as_slice()
        };

        let mut names = Vec::new();
        for domain in domains {
            // Skip names that exceed the length limit once the domain is appended.
            if let Ok(full_name) = name.clone().append_domain(domain)
                && !names.contains(&full_name)
            {
                names.push(full_name);
            }
        }
        names
    }
}

/// Overrides the options that do not suit a node.
pub(super) fn adjust_options(mut options: ResolverOpts) -> ResolverOpts {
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
    cached: Option<(FileStamp, Arc<Hosts>)>,
}

/// The metadata of the hosts file that is compared to detect whether the file has changed.
#[derive(PartialEq, Eq)]
struct FileStamp {
    len: u64,
    modified: Option<SystemTime>,
    /// The inode number and the ctime change when the file is replaced, even if the new file has the same modification
    /// time.
    #[cfg(unix)]
    inode: u64,
    #[cfg(unix)]
    ctime_secs: i64,
    #[cfg(unix)]
    ctime_nanos: i64,
}

impl FileStamp {
    fn of(metadata: &fs::Metadata) -> Self {
        #[cfg(unix)]
        use std::os::unix::fs::MetadataExt;

        Self {
            len: metadata.len(),
            modified: metadata.modified().ok(),
            #[cfg(unix)]
            inode: metadata.ino(),
            #[cfg(unix)]
            ctime_secs: metadata.ctime(),
            #[cfg(unix)]
            ctime_nanos: metadata.ctime_nsec(),
        }
    }
}

impl Default for HostsFile {
    /// Uses the system's hosts file.
    fn default() -> Self {
        let path = match std::env::var_os("SystemRoot") {
            Some(root) if cfg!(windows) => PathBuf::from(root).join(r"System32\drivers\etc\hosts"),
            _ => "/etc/hosts".into(),
        };
        Self { path, cached: None }
    }
}

impl HostsFile {
    /// Returns the current entries of the hosts file. The result is empty if the file cannot be read.
    fn read(&mut self) -> Arc<Hosts> {
        let Ok(hosts) = self.try_read() else {
            self.cached = None;
            return Arc::default();
        };
        hosts
    }

    fn try_read(&mut self) -> io::Result<Arc<Hosts>> {
        // Get the metadata first, so that the next call detects a change made during the read.
        let metadata = fs::metadata(&self.path)?;
        let stamp = FileStamp::of(&metadata);
        if let Some((cached_stamp, hosts)) = &self.cached
            && *cached_stamp == stamp
        {
            return Ok(hosts.clone());
        }

        // Decode lossily, because the parser would reject the whole file if a comment were not UTF-8.
        let bytes = fs::read(&self.path)?;
        let text = String::from_utf8_lossy(&bytes);
        let mut hosts = Hosts::default();
        hosts.read_hosts_conf(text.as_bytes())?;

        let hosts = Arc::new(hosts);
        self.cached = Some((stamp, hosts.clone()));
        Ok(hosts)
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
        let mut file = HostsFile { path: path.clone(), cached: None };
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
