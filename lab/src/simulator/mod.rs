//! A deterministic cluster simulator. It runs the real actors on an in-memory network in virtual time,
//! injects faults generated from a seed, and checks invariants ten times per virtual second. Replay a failing
//! seed with `simulate run SEED --nodes N`. See `lab/README.md` for usage.
//!
//! | file | contents |
//! |---|---|
//! | `schedule.rs` | the faults ([`Fault`]) and schedule generation ([`draw`]) |
//! | `middleboxes.rs` | the kind of network ([`Topology`]), and the generation of firewall and proxy faults |
//! | `invariants.rs` | the invariants ([`Rule`]) |
//! | `run.rs` | the main loop of a run |
//! | `run/apply_faults.rs` | starting and ending faults at a node |
//! | `run/periodic_checks.rs`, `run/calm_checks.rs` | checks during and after the faults |
//! | `network_faults.rs` | the effect of active faults on each network link |
//! | `forged_packets.rs` | well-formed packets that no member sent |
//! | `campaign.rs` | parallel runs and shrinking |

use actix_memberlist::internal::panic_message;

mod campaign;
mod forged_packets;
mod invariants;
mod middleboxes;
mod network_faults;
mod run;
mod schedule;

pub use campaign::{Campaign, KINDS, RARE, STATES, guarded, shrink};
pub use invariants::{Broken, Rule};
pub use middleboxes::Topology;
pub(crate) use network_faults::LAG;
pub use run::{AGREEMENT, DETECTION, FALSE_ALARM, HORIZON, Plan, Report, SETTLED, hash, run, trace};
pub use schedule::{Event, Fault, draw};

/// Suppresses the messages of injected panics. Their backtraces would also allocate memory that is never
/// freed.
pub fn hush() {
    static ONCE: std::sync::Once = std::sync::Once::new();
    ONCE.call_once(|| {
        let print = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            if !panic_message(info.payload()).starts_with("struck: ") {
                print(info);
            }
        }));
    });
}
