//! The nodes of a cluster as they are written in `cluster.nodes`: `n1=10.0.0.1:7271,n2=…`.

use std::collections::BTreeMap;

use tidings_types::id::NodeId;

/// Splits `host:port`. An IPv6 address stands in brackets.
pub fn split_address(address: &str) -> Option<(&str, u16)> {
    let (host, port) = address.rsplit_once(':')?;
    let is_ipv6 = host.starts_with('[') && host.ends_with(']');
    let is_host = !host.is_empty() && !host.contains(['/', ' ', '@']);
    let port = port.parse().ok().filter(|port| *port > 0)?;
    (is_host && (is_ipv6 || !host.contains(':'))).then_some((host, port))
}

/// Parses the list; an empty one means a lone node.
pub fn parse_nodes(text: &str) -> Result<BTreeMap<NodeId, String>, String> {
    let mut nodes = BTreeMap::new();
    for part in text.split(',').map(str::trim).filter(|part| !part.is_empty()) {
        let wrong = || format!("{part:?} is not a node with its address, such as n1=10.0.0.1:7271");
        let (name, address) = part.split_once('=').ok_or_else(wrong)?;
        let id = name.trim().parse()?;
        let address = address.trim();
        split_address(address).ok_or_else(wrong)?;
        if let Some((other, _)) = nodes.iter().find(|(_, of_other)| *of_other == address) {
            return Err(format!("{other} and {id} have the same address {address}"));
        }
        if nodes.insert(id, address.to_owned()).is_some() {
            return Err(format!("{id} is listed twice"));
        }
    }
    Ok(nodes)
}

/// Writes the list as [`parse_nodes`] reads it.
pub fn show_nodes(nodes: &BTreeMap<NodeId, String>) -> String {
    let nodes: Vec<_> = nodes.iter().map(|(id, address)| format!("{id}={address}")).collect();
    nodes.join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_read_back_as_shown() {
        let text = "n1=10.0.0.1:7271,n2=node-2.example:7271,n3=[::1]:7291";
        let nodes = parse_nodes(text).unwrap();
        assert_eq!(nodes.len(), 3);
        assert_eq!(show_nodes(&nodes), text);
        assert_eq!(
            parse_nodes(" 1 = a:1 , n2=b:2,").map(|nodes| show_nodes(&nodes)).unwrap(),
            "n1=a:1,n2=b:2"
        );
        assert_eq!(parse_nodes(""), Ok(BTreeMap::new()));
    }

    #[test]
    fn wrong_nodes_are_named() {
        for (text, expected) in [
            ("10.0.0.1:7271", "\"10.0.0.1:7271\" is not a node with its address"),
            ("n1=10.0.0.1", "\"n1=10.0.0.1\" is not a node with its address"),
            ("n1=::1:7271", "is not a node with its address"),
            ("n1=a:0", "is not a node with its address"),
            ("a=a:1", "\"a\" is not a node such as n1"),
            ("n0=a:1", "node IDs start at 1"),
            ("n1=a:1,1=b:1", "n1 is listed twice"),
            ("n1=a:1,n2=a:1", "n1 and n2 have the same address a:1"),
        ] {
            let reason = parse_nodes(text).unwrap_err();
            assert!(reason.contains(expected), "{text}: {reason}");
        }
    }
}
