//! The categories of findings: how severe each one is, and what an operator should do about it.

use serde::{Deserialize, Serialize};

/// The category of a finding. The serialized names appear in reports and in the JSON output, and must not
/// change.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Kind {
    /// No peer responds to the reporting node.
    Alone,
    /// Several members were declared dead at about the same time, which suggests a network partition.
    Cut,
    /// A member is dead.
    Dead,
    /// A member is unreachable but has not been declared dead yet.
    Unreachable,
    /// The reporting node cannot join the cluster.
    Join,
    /// `MEMBERLIST_JOIN` is set but empty. Only 0.1.7 starts like that.
    NoSeeds,
    /// A seed has not joined for a minute. This category is used only for hints.
    AbsentSeed,
    /// The readiness probe of every live member fails.
    NoReadyReplica,
    /// A member's readiness probe fails although the member is not drained. At first this is only a hint.
    Unready,
    /// A member is drained. At first this is only a hint.
    Drained,
    /// Network paths between live members are blocked.
    Reach,
    /// Some of the pings sent to a member go unanswered.
    Loss,
    /// A member that keeps failing and recovering is temporarily excluded by flap damping.
    Probation,
    /// A member keeps failing and recovering, but is not excluded by flap damping.
    Flapping,
    /// The process of the reporting node was paused. The pause lasted at least 3 s, and occurred in the last 45 s.
    Paused,
    /// Some members did not respond when they were asked for their status reports.
    Silent,
    /// A member's membership view differs from the view of the other members.
    Views,
    /// A member's encryption keys differ from the keys of most members.
    Keys,
    /// A member's cluster label differs from the label of most members.
    Label,
    /// Peers respond to probes only over TCP.
    Udp,
    /// UDP is blocked, so the reporting node sends its packets over TCP although it is not in TCP-only mode.
    UdpFallback,
    /// `cidrs_allowed` refuses connections that appear to come from a proxy on the reporting node's host.
    ProxyRefused,
    /// The reporting node cannot attribute unencrypted traffic to the member that it claims to come from.
    Unverified,
    /// Connections between members pass through a proxy. This category is used only for hints.
    Proxy,
    /// The rejoin file cannot be read or written.
    Files,
    /// The process of the reporting node has no free file descriptor.
    OpenFiles,
    /// Actors of the reporting node panicked.
    Panics,
    /// The reporting node rejects a peer's traffic, for example because the peer uses a different key.
    Refused,
    /// A second node tries to join under the name of a live member. If it joined during a partition, the members that
    /// admitted it keep it until it stops.
    DuplicateName,
    /// The reporting node's TLS certificate has expired, expires soon, or is not valid yet.
    Certificate,
    /// A run of a scheduled job is overdue. In its first minute in the cluster, a replica reports this only if a run
    /// has failed there.
    JobOverdue,
    /// The stored record of a scheduled job has a timestamp in the future.
    JobRecordAhead,
    /// The processes of consecutive runs of a scheduled job have died.
    JobCrashes,
    /// No run of a scheduled job can start, whether or not a run is due.
    JobCannotRun,
    /// An operator has paused a scheduled job. This category is used only for hints.
    JobPaused,
    /// States that `keep_state` should protect have no backup.
    UnprotectedStates,
    /// Kept states do not match the state type of the reporting node.
    UnreadableStates,
    /// Changes of kept states would erase fields that the reporting node does not know.
    ErasedFields,
    /// The kept states on the reporting node use most of a limit.
    StatesFull,
    /// Messages are refused because two nodes have different versions of their type.
    MessageTypes,
    /// A shared map cannot be saved.
    MapFile,
    /// A shared map has used most of its size budget.
    MapFull,
    /// The replicas of a shared map have differed for over a minute.
    MapDiffers,
    /// A shared map is not synced, and may lack entries.
    MapUnsynced,
    /// Some of the nodes that replicate a shared map have no TTL configured for it.
    MapTtl,
    /// The application lists Raft voters that have not been added to the group.
    RaftVoters,
    /// The reporting node has a poor health score.
    Health,
    /// A member's clock differs from the clocks of most members.
    Clock,
    /// A warning in the node's log that no other finding category covers.
    Log,
    /// A finding category that this version does not recognize, reported by a node that runs another version.
    /// The category's name is preserved.
    #[serde(untagged)]
    Unknown(String),
}

/// How urgently a finding needs attention.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Severity {
    /// Members are lost or cut off, or none is ready.
    Critical,
    /// The cluster works, but is degraded.
    Warning,
}

impl Kind {
    /// Returns the sort key. Lower ranks are more severe.
    pub(super) fn rank(&self) -> u8 {
        match self {
            Self::Alone | Self::ProxyRefused => 0,
            Self::Cut => 1,
            Self::Dead => 2,
            Self::Unreachable => 3,
            Self::Join | Self::NoReadyReplica => 4,
            Self::Reach | Self::UdpFallback | Self::Unverified => 5,
            Self::Loss => 6,
            Self::Probation | Self::Flapping => 7,
            Self::Health => 9,
            Self::Clock => 10,
            Self::Log => 11,
            // All other categories, including unknown ones, precede the three above.
            _ => 8,
        }
    }

    pub(super) fn severity(&self) -> Severity {
        if self.rank() <= Self::Join.rank() { Severity::Critical } else { Severity::Warning }
    }

    /// Returns whether the culprits of such a finding have lost contact with other members, or keep losing it.
    fn disturbs_membership(&self) -> bool {
        matches!(
            self,
            Self::Alone
                | Self::Cut
                | Self::Dead
                | Self::Unreachable
                | Self::Join
                | Self::Reach
                | Self::Loss
                | Self::Probation
                | Self::Flapping
                | Self::Paused
                | Self::Refused
                | Self::DuplicateName
        )
    }

    /// Returns whether a member with such a finding can cause `symptom`, on itself or on a peer. No chain of different
    /// categories may return to its start.
    pub(super) fn can_cause(&self, symptom: &Self) -> bool {
        let stops_connections = matches!(self, Self::Certificate | Self::OpenFiles | Self::Keys);
        let stops_messages = stops_connections || self.disturbs_membership();
        let is_flapping = matches!(self, Self::Probation | Self::Flapping);

        match symptom {
            Self::Health | Self::Silent | Self::Views => stops_messages,
            Self::MapDiffers | Self::MapUnsynced | Self::UnprotectedStates | Self::Log => {
                stops_messages || matches!(self, Self::Silent | Self::MapFile | Self::Clock)
            }
            Self::Join | Self::Refused => stops_connections,
            Self::Reach => stops_connections || is_flapping || *self == Self::Refused,
            Self::Paused => is_flapping,
            Self::Loss => is_flapping || *self == Self::Paused,
            // A member whose traffic is refused is running, but looks dead. So may a partitioned member.
            Self::Dead => matches!(self, Self::Refused | Self::Cut),
            Self::Unreachable => is_flapping || matches!(self, Self::Refused | Self::Cut),
            Self::Udp => matches!(self, Self::Reach | Self::Loss | Self::UdpFallback),
            Self::Files => *self == Self::OpenFiles,
            // The maps of one member share its disk.
            Self::MapFile => matches!(self, Self::OpenFiles | Self::MapFile),
            // The member that runs the job cannot save or share its record.
            Self::JobOverdue => {
                stops_connections || matches!(self, Self::Reach | Self::Silent | Self::MapFile | Self::Clock)
            }
            Self::JobRecordAhead => *self == Self::Clock,
            _ => false,
        }
    }

    /// Returns whether such a finding is to be expected on a node that is not in its cluster.
    pub(super) fn needs_cluster(&self) -> bool {
        matches!(
            self,
            Self::MapUnsynced
                | Self::MapDiffers
                | Self::JobOverdue
                | Self::JobCannotRun
                | Self::UnprotectedStates
                | Self::RaftVoters
        )
    }

    /// Returns whether every deploy causes such a finding for a moment, so that only a lasting one is a problem.
    pub(super) fn occurs_in_deploys(&self) -> bool {
        matches!(self, Self::MapUnsynced | Self::UnprotectedStates)
    }

    /// Returns whether findings of this category describe the network that all members share. Such findings
    /// have one cause, even if their texts name different addresses or members.
    pub(super) fn has_shared_cause(&self) -> bool {
        matches!(self, Self::ProxyRefused | Self::Unverified)
    }

    /// Returns what an operator should do, unless the finding has more specific advice.
    pub(super) fn advice(&self) -> &'static str {
        match self {
            Self::Alone => "Check the network of that host.",
            Self::Cut => "Check what the lost members share, such as a network, a switch or a power supply.",
            Self::Dead => {
                "Restart the member, or remove it with `memberlist force-leave` if it will not return. \
                 `memberlist why` shows the evidence."
            }
            Self::Unreachable => "Check the member's host and network.",
            Self::Join => "Check the node's seeds, key, label and advertised address, and the firewall.",
            Self::NoSeeds => "Set the seeds, or unset the variable if there is never a second replica.",
            Self::AbsentSeed => "Run `memberlist doctor` beside that replica, or remove it from the seeds.",
            Self::NoReadyReplica => {
                "Run `memberlist drain --off` on a drained replica, or repair what the replicas wait for."
            }
            Self::Unready => {
                "If this lasts, read that replica's log, and repair what it waits for or roll back."
            }
            Self::Drained => "`memberlist drain --off` on that replica ends the drain.",
            Self::Reach => "Allow TCP and UDP on the cluster port between the hosts, in both directions.",
            Self::Loss => "Check the network for congestion or a faulty link.",
            Self::Probation | Self::Flapping => {
                "Look for crashes, process pauses or an unstable network on that host. `memberlist why` \
                 lists the failures."
            }
            Self::Paused => "Look for a VM migration, CPU starvation or a blocking handler.",
            Self::Silent => {
                "Run `memberlist doctor` beside that member. Check its load, certificate and open files, and TCP and \
                 the MTU between it and this node."
            }
            Self::Views => "If the difference lasts, check the firewall and the settings of that member.",
            Self::Keys => {
                "Finish the key rotation: repeat `memberlist keys rotate` with the new key, or finish the \
                 rollouts in their order if the key is in a variable. Never return to a leaked key."
            }
            Self::Label => "Finish the label change: repeat `memberlist label` with the new label.",
            Self::Udp => "Allow UDP on the cluster port, in both directions.",
            Self::UdpFallback => {
                "Open the cluster port for UDP, or configure all nodes with --tcp-only, \
                 MEMBERLIST_TCP_ONLY=true or ClusterBuilder::tcp_only."
            }
            Self::ProxyRefused | Self::Proxy => "If possible, exclude the cluster port from the proxy.",
            Self::Unverified => "Set a key, or exclude the cluster port from the service mesh.",
            Self::Files => "Check free space and permissions. The node's log has the error.",
            Self::OpenFiles => {
                "Raise the limit of open files (`ulimit -n`, or `LimitNOFILE` in systemd), or accept fewer connections."
            }
            Self::Panics => "Read the node's log, and report a bug.",
            Self::Refused => {
                "Correct the setting on the refused node, or stop that node if it was excluded. Do not \
                 change the other members."
            }
            Self::DuplicateName => "Stop the second node, or give it a unique name.",
            Self::Certificate => {
                "Renew the certificate. An application must then restart, or call Tls::replace."
            }
            Self::JobOverdue => "Look for a run that hangs, a blocked thread or an unreachable lease store.",
            Self::JobRecordAhead => "Check the clocks of that node and of the replicas that ran the job.",
            Self::JobCrashes => "Check whether the job runs out of memory or aborts the process.",
            Self::JobCannotRun => "Read that node's log. Check the lease store, and look for blocking calls.",
            Self::JobPaused => "`memberlist jobs resume` ends the pause.",
            Self::UnprotectedStates => {
                "Host these actors with `keep_state` on a second replica that is reachable."
            }
            Self::UnreadableStates => {
                "The node's log names the field. Deploy a release that reads these states, or delete each with \
                 `memberlist actors NAME KEY --delete`."
            }
            Self::ErasedFields => "The node's log names the fields. Deploy a release that knows them.",
            Self::StatesFull => "Raise max_keys and max_state_bytes, set keep_for, or add replicas.",
            Self::MessageTypes => {
                "Finish or roll back the deploy. To change a message type without failures, give it a new \
                 version and serve both versions."
            }
            Self::MapFile => "Check that the disk responds, and its free space and permissions.",
            Self::MapFull => "Raise max_bytes, or set a TTL.",
            Self::MapDiffers => {
                "Compare budgets, clocks and value types, and check TCP and the MTU between the nodes. Do not restart \
                 them or delete their files, because any copy may be the last good one."
            }
            Self::MapUnsynced => {
                "Check that the node has joined and reaches another holder. Compare their budgets and clocks."
            }
            Self::MapTtl => "Finish the deploy, or open the map with the same TTL everywhere.",
            Self::RaftVoters => "Add the voters with `memberlist raft add`.",
            Self::Health => "Check the host's CPU usage, steal time and network.",
            Self::Clock => "Synchronize the clock with NTP.",
            Self::Log => "Read the node's log with `memberlist monitor`.",
            Self::Unknown(_) => "Run `memberlist doctor` on the reporting node, which has a newer version.",
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use serde_json::json;

    use super::super::finding::{Finding, finding};
    use super::*;

    pub(in crate::doctor) const NAMES: [(Kind, &str); 49] = [
        (Kind::Alone, "alone"),
        (Kind::Cut, "cut"),
        (Kind::Dead, "dead"),
        (Kind::Unreachable, "unreachable"),
        (Kind::Join, "join"),
        (Kind::NoSeeds, "no_seeds"),
        (Kind::AbsentSeed, "absent_seed"),
        (Kind::NoReadyReplica, "no_ready_replica"),
        (Kind::Unready, "unready"),
        (Kind::Drained, "drained"),
        (Kind::Reach, "reach"),
        (Kind::Loss, "loss"),
        (Kind::Probation, "probation"),
        (Kind::Flapping, "flapping"),
        (Kind::Paused, "paused"),
        (Kind::Silent, "silent"),
        (Kind::Views, "views"),
        (Kind::Keys, "keys"),
        (Kind::Label, "label"),
        (Kind::Udp, "udp"),
        (Kind::UdpFallback, "udp_fallback"),
        (Kind::ProxyRefused, "proxy_refused"),
        (Kind::Unverified, "unverified"),
        (Kind::Proxy, "proxy"),
        (Kind::Files, "files"),
        (Kind::OpenFiles, "open_files"),
        (Kind::Panics, "panics"),
        (Kind::Refused, "refused"),
        (Kind::DuplicateName, "duplicate_name"),
        (Kind::Certificate, "certificate"),
        (Kind::JobOverdue, "job_overdue"),
        (Kind::JobRecordAhead, "job_record_ahead"),
        (Kind::JobCrashes, "job_crashes"),
        (Kind::JobCannotRun, "job_cannot_run"),
        (Kind::JobPaused, "job_paused"),
        (Kind::UnprotectedStates, "unprotected_states"),
        (Kind::UnreadableStates, "unreadable_states"),
        (Kind::ErasedFields, "erased_fields"),
        (Kind::StatesFull, "states_full"),
        (Kind::MessageTypes, "message_types"),
        (Kind::MapFile, "map_file"),
        (Kind::MapFull, "map_full"),
        (Kind::MapDiffers, "map_differs"),
        (Kind::MapUnsynced, "map_unsynced"),
        (Kind::MapTtl, "map_ttl"),
        (Kind::RaftVoters, "raft_voters"),
        (Kind::Health, "health"),
        (Kind::Clock, "clock"),
        (Kind::Log, "log"),
    ];

    #[test]
    fn every_kind_round_trips_through_its_stable_name() {
        for (kind, name) in NAMES {
            let typed = finding(kind, "x");
            let serialized = json!({ "about": name, "text": "x" });
            assert_eq!(json!(typed), serialized);
            assert_eq!(serde_json::from_str::<Finding>(&serialized.to_string()).unwrap(), typed);
        }
    }

    #[test]
    fn unknown_kind_is_preserved() {
        let newer = json!({ "about": "disk_slow", "text": "x" });
        let read: Finding = serde_json::from_str(&newer.to_string()).unwrap();
        assert_eq!(read.about, Kind::Unknown("disk_slow".to_owned()));
        assert_eq!(json!(read), newer);
    }
}
