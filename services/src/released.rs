//! The internal messages and stored records of the services, compared with those of the releases.

use memberlist_catalog::Catalog;

use crate::registry::entry::{INELIGIBLE, RETAINS, SINGLETON, STANDBY};
use crate::{eligibility, keyed, rate_limit, registry, scheduler, topic};

#[test]
fn services_messages_are_compatible_with_the_releases() {
    let mut catalog = Catalog::default();
    keyed::released::add(&mut catalog);
    rate_limit::released::add(&mut catalog);
    registry::exchange::released::add(&mut catalog);
    scheduler::released::add(&mut catalog);
    topic::released::add(&mut catalog);

    // The KINDs of registry entries that have no fixed labels.
    for kind in [SINGLETON, RETAINS, STANDBY] {
        catalog.entry(kind);
    }
    let ineligible = catalog.entry(INELIGIBLE);
    ineligible.constant("name for a stopping node", registry::availability::MARK_NAME);
    ineligible.constant("label for a drained or starting worker", registry::availability::INELIGIBLE_LABEL);
    for (eligibility, label) in eligibility::LABELS {
        ineligible.constant(&format!("label {label}"), eligibility);
    }

    catalog.assert_lists_all_kinds("services/src");
    catalog.assert_compatible("services");
}
