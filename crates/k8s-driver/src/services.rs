//! Finds the addresses at which services can be reached from outside their cluster.

use std::net::Ipv6Addr;

use serde_json::Value;

/// The largest number of services of one application that are reported. Their addresses are stored
/// in its status, which every node has in memory.
pub(crate) const SERVICES_MAX: usize = 32;
/// The largest number of addresses of one service that are reported, for the same reason.
pub(crate) const ADDRESSES_MAX: usize = 8;
/// The largest length of a host name (RFC 1035 §2.3.4).
const HOST_BYTES_MAX: usize = 253;

/// The addresses of a service as `host:port`, for clients outside the cluster.
///
/// They are those of its load balancer, or a port of one node, whose address `node` returns if it
/// is known. The list is empty if the service is only for the cluster, or its load balancer is not
/// ready yet.
pub(crate) fn addresses(service: &Value, node: impl FnOnce() -> Option<String>) -> Vec<String> {
    let list = |pointer: &str| {
        let items = service.pointer(pointer).and_then(Value::as_array);
        items.into_iter().flatten()
    };
    let (hosts, port): (Vec<String>, _) = match service["spec"]["type"].as_str() {
        Some("LoadBalancer") => {
            let ingress = list("/status/loadBalancer/ingress");
            let host = |one: &Value| one["ip"].as_str().or(one["hostname"].as_str()).map(host_of);
            (ingress.filter_map(host).collect(), "port")
        }
        Some("NodePort") => {
            let node = node().as_deref().map(host_of);
            (vec![node.unwrap_or_default()], "nodePort")
        }
        _ => return Vec::new(),
    };
    let mut addresses = Vec::new();
    for host in hosts.iter().filter(|host| host.len() <= HOST_BYTES_MAX) {
        for port in list("/spec/ports").filter_map(|one| one[port].as_u64()) {
            let address = format!("{host}:{port}");
            // TCP and UDP may use the same port.
            if addresses.len() < ADDRESSES_MAX && !addresses.contains(&address) {
                addresses.push(address);
            }
        }
    }
    addresses
}

/// An IPv6 address contains colons, so it needs brackets before a port.
fn host_of(host: &str) -> String {
    match host.parse::<Ipv6Addr>() {
        Ok(address) => format!("[{address}]"),
        Err(_) => host.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn told(kind: &str, ingress: &Value) -> Vec<String> {
        let ports = json!([
            {"port": 80, "nodePort": 30080},
            {"port": 53, "nodePort": 30053, "protocol": "TCP"},
            {"port": 53, "nodePort": 30053, "protocol": "UDP"},
        ]);
        let service = json!({"spec": {"type": kind, "clusterIP": "10.0.0.1", "ports": ports},
            "status": {"loadBalancer": {"ingress": ingress}}});
        addresses(&service, || Some("192.0.2.1".to_owned()))
    }

    #[test]
    fn a_service_is_told_with_all_its_ports_where_its_load_balancer_is() {
        let ingress =
            json!([{"ip": "203.0.113.7"}, {"hostname": "lb.example.org"}, {"ip": "2001:db8::7"}]);
        let all = [
            "203.0.113.7:80",
            "203.0.113.7:53",
            "lb.example.org:80",
            "lb.example.org:53",
            "[2001:db8::7]:80",
            "[2001:db8::7]:53",
        ];
        assert_eq!(told("LoadBalancer", &ingress), all);
        assert!(told("LoadBalancer", &Value::Null).is_empty(), "not yet");
    }

    #[test]
    fn a_service_at_ports_of_the_nodes_is_told_with_one_of_them() {
        let known = ["192.0.2.1:30080", "192.0.2.1:30053"];
        assert_eq!(told("NodePort", &Value::Null), known);
        let service =
            json!({"spec": {"type": "NodePort", "ports": [{"port": 80, "nodePort": 30080}]}});
        assert_eq!(addresses(&service, || None), [":30080"]);
    }

    #[test]
    fn what_is_for_the_cluster_alone_is_not_told() {
        let ingress = json!([{"ip": "203.0.113.7"}]);
        for kind in ["ClusterIP", "ExternalName"] {
            assert!(told(kind, &ingress).is_empty(), "{kind}");
        }
        assert!(addresses(&json!({}), || None).is_empty());
    }

    #[test]
    fn no_more_is_told_than_fits() {
        let many: Vec<Value> = (0..100)
            .map(|n| json!({"ip": format!("10.0.0.{n}")}))
            .collect();
        assert_eq!(told("LoadBalancer", &many.into()).len(), ADDRESSES_MAX);
        let long = json!([{"hostname": "x".repeat(HOST_BYTES_MAX + 1)}]);
        assert!(told("LoadBalancer", &long).is_empty());
    }
}
