//! The exit status of an agent that cannot start.
//!
//! Status 2 ([`Failure::Usage`]) means that an operator must change something, so the systemd unit does not
//! restart the agent. Every error that can end by itself has status 1. An unfamiliar error counts as transient,
//! because a needless restart costs less than a node that stays down.

use std::io::{self, ErrorKind};

use actix_memberlist::StartError;

use crate::output::Failure;
use crate::settings::Addresses;

/// Returns whether a later attempt may succeed without a change of settings, files or permissions.
pub(crate) fn is_transient(error: &io::Error) -> bool {
    !matches!(
        error.kind(),
        ErrorKind::NotFound
            | ErrorKind::PermissionDenied
            | ErrorKind::ReadOnlyFilesystem
            | ErrorKind::IsADirectory
            | ErrorKind::NotADirectory
            | ErrorKind::InvalidFilename
            | ErrorKind::InvalidInput
            | ErrorKind::InvalidData
    )
}

/// Returns a failure with exit status 1 if it is transient, and with status 2 otherwise.
pub(crate) fn failure(is_transient: bool, why: String) -> Failure {
    if is_transient { Failure::Refused(why) } else { Failure::Usage(why) }
}

pub(crate) fn io_failure(error: &io::Error, why: String) -> Failure {
    failure(is_transient(error), why)
}

/// Returns the message of a node's error, with command-line flags in place of the builder's methods.
pub(crate) fn with_flags(error: &impl ToString) -> String {
    let mut why = error.to_string();
    for (call, flag) in [
        (".advertise_addr(..)", "--advertise"),
        (".plaintext()", "--plaintext"),
        (".keyring_file(..)", "--keyring-file"),
        (".key(..)", "--key-file"),
    ] {
        why = why.replace(call, flag);
    }
    why
}

pub(crate) fn node_failure(error: &StartError, addresses: &Addresses) -> Failure {
    let is_transient = match error {
        StartError::Config(error) => addresses.depends_on_network(error.field),
        StartError::KeyringFile { source, .. } => source.as_ref().is_some_and(is_transient),
        StartError::Bind(_, error) => is_transient(error),
        _ => true,
    };
    failure(is_transient, with_flags(error))
}

#[cfg(test)]
mod tests {
    use actix_memberlist::ConfigError;
    use nix::errno::Errno;

    use super::*;

    fn is_restarted(error: StartError, bind: &str, advertise: Option<&str>) -> bool {
        let advertise = advertise.map(|addr| addr.parse().unwrap());
        let addresses = Addresses { bind: bind.parse().unwrap(), advertise };
        matches!(node_failure(&error, &addresses), Failure::Refused(_))
    }

    #[test]
    fn address_errors_are_transient_if_the_address_comes_from_the_network() {
        for (field, bind, advertise, expected) in [
            ("advertise", "0.0.0.0", None, true),
            ("cidrs_allowed", "[::]", None, true),
            ("bind", "n1.example", None, true),
            ("advertise", "10.0.0.1", Some("n1.example"), true),
            ("advertise", "0.0.0.0", Some("224.0.0.1"), false),
            ("cidrs_allowed", "10.0.0.1", None, false),
            ("bind", "224.0.0.1", None, false),
            ("key", "0.0.0.0", None, false),
        ] {
            let error = ConfigError::new(field, "", "").into();
            assert_eq!(is_restarted(error, bind, advertise), expected, "{field} {bind} {advertise:?}");
        }
    }

    #[test]
    fn io_errors_are_transient_unless_an_operator_must_act() {
        let transient =
            [Errno::EADDRNOTAVAIL, Errno::EIO, Errno::ENOSPC, Errno::EMFILE].map(|errno| (errno, true));
        let permanent = [Errno::EACCES, Errno::EROFS].map(|errno| (errno, false));
        for (errno, expected) in transient.into_iter().chain(permanent) {
            let source = Some(errno.into());
            let bind = StartError::Bind("127.0.0.1:1".parse().unwrap(), errno.into());
            for error in [bind, StartError::KeyringFile { file: String::new(), why: String::new(), source }] {
                assert_eq!(is_restarted(error, "127.0.0.1", None), expected, "{errno}");
            }
        }
    }
}
