//! Checks ports, probes, enumerations and the small kinds, in which a typo is the usual fault.

use std::collections::BTreeSet;

use krake_kube_api::{Cause, is_domain_label};

use super::Checks;
use crate::object::{list, number, text};

/// The longest name of a container's port (RFC 6335).
const PORT_NAME_MAX: usize = 15;
const PROTOCOLS: [&str; 3] = ["TCP", "UDP", "SCTP"];

impl Checks<'_> {
    /// The pointers to the items of a list.
    fn each(&self, at: &str) -> Vec<String> {
        let indexes = 0..list(self.object, at).len();
        indexes.map(|index| format!("{at}/{index}")).collect()
    }

    fn port(&mut self, at: &str) {
        self.within(at, 1, u16::MAX.into());
        self.port_name(at, "a number has no quotes, and a name has");
    }

    /// Checks the text at a pointer, if there is one.
    fn port_name(&mut self, at: &str, rule: &str) {
        let is_wrong = self.at(at).as_str().is_some_and(|name| {
            let has_letter = name.contains(|letter: char| letter.is_ascii_lowercase());
            name.len() > PORT_NAME_MAX || !is_domain_label(name) || !has_letter
        });
        let rule = format!("{rule} a lowercase letter, and at most 15 letters, digits and `-`");
        self.refuse_if(is_wrong, at, &rule);
    }

    pub(super) fn container_values(&mut self, container: &str) {
        let at = |field: &str| format!("{container}/{field}");
        self.one_of(&at("imagePullPolicy"), &["Always", "IfNotPresent", "Never"]);
        for port in self.each(&at("ports")) {
            self.port(&format!("{port}/containerPort"));
            self.one_of(&format!("{port}/protocol"), &PROTOCOLS);
            self.port_name(&format!("{port}/name"), "must have");
        }
        for variable in self.each(&at("env")) {
            let has_value = !text(self.at(&variable), "/value").is_empty();
            let rule = "cannot be set together with `value`";
            self.refuse_if(has_value, &format!("{variable}/valueFrom"), rule);
        }
        for probe in ["livenessProbe", "readinessProbe", "startupProbe"].map(at) {
            let found = self.at(&probe);
            let handlers = ["exec", "httpGet", "tcpSocket", "grpc"].iter();
            let count = handlers.filter(|name| found.get(name).is_some()).count();
            let rule = "must have exactly one of exec, httpGet, tcpSocket and grpc";
            self.refuse_if(count != 1, &probe, rule);
            for handler in ["httpGet", "tcpSocket", "grpc"] {
                self.port(&format!("{probe}/{handler}/port"));
            }
            if !probe.ends_with("readinessProbe") {
                self.within(&format!("{probe}/successThreshold"), 1, 1);
            }
        }
    }

    pub(super) fn service_values(&mut self) {
        let types = ["ClusterIP", "NodePort", "LoadBalancer", "ExternalName"];
        self.one_of("/spec/type", &types);
        let (ports, mut names) = (self.each("/spec/ports"), BTreeSet::new());
        let (mut numbers, is_internal) = (BTreeSet::new(), self.at("/spec/type") == "ClusterIP");
        for port in &ports {
            let protocol = self.at(port)["protocol"].as_str().unwrap_or("TCP");
            let is_taken = !numbers.insert((number(self.at(port), "/port"), protocol));
            self.refuse_if(is_taken, port, "another entry has this port and protocol");
            let rule = "needs the type NodePort or LoadBalancer";
            self.refuse_if(is_internal, &format!("{port}/nodePort"), rule);
            self.port(&format!("{port}/port"));
            self.port(&format!("{port}/targetPort"));
            self.one_of(&format!("{port}/protocol"), &PROTOCOLS);
            let name = format!("{port}/name");
            self.require_if(ports.len() > 1, &name, "each of several ports needs a name");
            let is_repeated = !names.insert(text(self.object, &name));
            self.refuse_if(is_repeated, &name, "another port has this name");
        }
    }

    pub(super) fn budget(&mut self) {
        self.selector("/spec/selector");
        let limits = ["/spec/minAvailable", "/spec/maxUnavailable"];
        let has_both = limits.iter().all(|at| !self.at(at).is_null());
        let rule = "cannot have both minAvailable and maxUnavailable";
        self.refuse_if(has_both, "/spec", rule);
        for at in limits {
            self.within(at, 0, i64::MAX);
            let is_percentage = |text: &str| {
                let number = text
                    .strip_suffix('%')
                    .and_then(|digits| digits.parse().ok());
                number.is_some_and(|percent: u32| percent <= 100)
            };
            let is_wrong = self
                .at(at)
                .as_str()
                .is_some_and(|text| !is_percentage(text));
            let rule = "must be a number without quotes, or a percentage up to 100%";
            self.refuse_if(is_wrong, at, rule);
        }
    }

    pub(super) fn autoscaler(&mut self) {
        let least = number(self.object, "/spec/minReplicas").unwrap_or(1);
        self.within("/spec/maxReplicas", least.max(1), i64::MAX);
    }

    pub(super) fn claim(&mut self) {
        let modes = [
            "ReadWriteOnce",
            "ReadOnlyMany",
            "ReadWriteMany",
            "ReadWriteOncePod",
        ];
        let mut given = list(self.object, "/spec/accessModes").iter();
        let has_other = given.any(|mode| !modes.iter().any(|known| mode == known));
        let rule = format!("each mode must be {}", modes.join(" or "));
        self.refuse_if(has_other, "/spec/accessModes", &rule);
        self.require_if(true, "/spec/accessModes", "such as [ReadWriteOnce]");
        if self.at("/spec/resources/requests/storage").is_null() {
            let cause = Cause::new("spec.resources", "Required value: requests.storage");
            self.causes.push(cause.because("FieldValueRequired"));
        }
    }

    pub(super) fn ingress(&mut self) {
        for rule in self.each("/spec/rules") {
            for path in self.each(&format!("{rule}/http/paths")) {
                let (kind, types) = (
                    format!("{path}/pathType"),
                    ["Exact", "Prefix", "ImplementationSpecific"],
                );
                self.require_if(true, &kind, "such as Prefix");
                self.one_of(&kind, &types);
                let is_relative = !text(self.at(&path), "/path").starts_with('/');
                self.refuse_if(is_relative, &format!("{path}/path"), "must begin with /");
            }
        }
    }
}
