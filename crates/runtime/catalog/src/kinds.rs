//! The kinds of `krake.dev/v1`, and Namespace: their names, and which of them the API serves.

pub mod access;
mod columns;
pub mod custom;
mod events;
mod fields;
pub mod plain;
mod schemas;
mod stored;
pub mod views;

use std::borrow::Cow;

use krake_kube_api::Kind;
use krake_model::plain::is_custom_group;

pub use self::events::event;
pub use self::plain::ADVICE;
pub use self::stored::{is_cordoned, is_draining, spec_of, unsupported};

/// The API group of the federation's own kinds.
pub const GROUP: &str = "krake.dev";
/// The plural of the kind Metric.
pub const METRICS: &str = "metrics";
/// The plural of the kind PlacementDefaults.
pub const PLACEMENT_DEFAULTS: &str = "placementdefaults";
/// The name of the only object of the kind PlacementDefaults.
pub const DEFAULTS_NAME: &str = "default";
/// The API version of the federation's own kinds.
pub const VERSION: &str = "v1";

/// Fields of a site's spec that operators set through the API. The site's node writes the others.
pub const DECIDED: [&str; 3] = ["cordoned", "draining", "closedAt"];

fn kind(name: &str, plural: &str, short: &[&str], namespaced: bool) -> Kind {
    Kind {
        group: GROUP.to_owned(),
        version: VERSION.to_owned(),
        kind: name.to_owned(),
        plural: plural.to_owned(),
        singular: name.to_lowercase(),
        short_names: short.iter().map(|s| (*s).to_owned()).collect(),
        categories: Vec::new(),
        namespaced,
        status: false,
        free_names: false,
        unwritten: &[],
        read_only: true,
        schema: None,
        columns: Vec::new(),
    }
}

/// The name of a kind in the catalog: its plural, and for a custom kind also its group. A custom
/// kind may have the plural of another one, as cert-manager's `issuers` have.
pub fn resource(kind: &Kind) -> Cow<'_, str> {
    match is_custom_group(&kind.group) {
        true => format!("{}.{}", kind.plural, kind.group).into(),
        false => kind.plural.as_str().into(),
    }
}

/// All kinds that the API serves without a definition.
pub fn all() -> Vec<Kind> {
    let [event, core_event, new_event] = events();
    let kinds = vec![
        application(),
        site(),
        placement(),
        volume(),
        node(),
        event,
        core_event,
        new_event,
        metric(),
        placement_defaults(),
        namespace(),
        custom::definition(),
    ];
    [kinds, access::all(), plain::SERVED.clone()].concat()
}

/// The kind Application.
pub fn application() -> Kind {
    Kind {
        status: true,
        read_only: false,
        // Those of Jobs have a `_`. Admission checks the names of new ones.
        free_names: true,
        categories: vec!["all".to_owned()],
        schema: Some(schemas::application()),
        columns: columns::application(),
        ..kind("Application", "applications", &["app", "apps"], true)
    }
}

fn site() -> Kind {
    Kind {
        read_only: false,
        unwritten: &["/status/state", "/status/leaving"],
        schema: Some(schemas::site()),
        columns: columns::site(),
        ..kind("Site", "sites", &[], false)
    }
}

fn volume() -> Kind {
    Kind {
        read_only: false,
        schema: Some(schemas::volume()),
        columns: columns::volume(),
        ..kind("Volume", "volumes", &["vol"], true)
    }
}

fn placement() -> Kind {
    Kind {
        columns: columns::placement(),
        ..kind("Placement", "placements", &["pl"], true)
    }
}

fn node() -> Kind {
    Kind {
        columns: columns::node(),
        unwritten: &["/status/state"],
        ..kind("Node", "nodes", &["no"], false)
    }
}

fn metric() -> Kind {
    Kind {
        read_only: false,
        schema: Some(schemas::metric()),
        columns: columns::metric(),
        free_names: true,
        ..kind("Metric", METRICS, &[], false)
    }
}

fn placement_defaults() -> Kind {
    Kind {
        read_only: false,
        schema: Some(schemas::placement_defaults()),
        columns: columns::placement_defaults(),
        ..kind("PlacementDefaults", PLACEMENT_DEFAULTS, &[], false)
    }
}

fn namespace() -> Kind {
    Kind {
        group: String::new(),
        read_only: false,
        schema: Some(schemas::namespace()),
        columns: columns::namespace(),
        ..kind("Namespace", "namespaces", &["ns"], false)
    }
}

fn events() -> [Kind; 3] {
    let event = Kind {
        columns: columns::event(),
        ..kind("Event", "events", &["ev"], true)
    };
    // `kubectl describe` looks for events in the core group.
    let core_event = Kind {
        group: String::new(),
        ..event.clone()
    };
    let new_event = Kind {
        group: krake_model::kinds::EVENTS.to_owned(),
        short_names: Vec::new(),
        schema: Some(schemas::free("An event.")),
        ..event.clone()
    };
    [event, core_event, new_event]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_kind_has_one_descriptor() {
        let mut served: Vec<(String, String)> = all()
            .into_iter()
            .map(|kind| (kind.group, kind.plural))
            .collect();
        let described = krake_model::kinds::KINDS.iter();
        let described = described.map(|kind| (kind.group.to_owned(), kind.plural.to_owned()));
        let mut described: Vec<_> = described.collect();
        served.sort();
        described.sort();
        assert_eq!(served, described);
    }
}
