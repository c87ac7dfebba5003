//! Finds this host's address in the routing table, without sending a packet.

use std::net::IpAddr;
use std::process::{Command, Stdio};

use super::process::find_program;

/// The address of the default route's interface; IPv4 is preferred.
pub fn of_default_route() -> Option<IpAddr> {
    ["-4", "-6"].into_iter().find_map(|family| {
        let routes = ip(&[family, "route", "show", "default"])?;
        // The kernel lists the route with the lowest metric first.
        let route = routes.lines().next()?;
        word_after(route, "src").and_then(|source| source.parse().ok()).or_else(|| {
            let device = word_after(&routes, "dev")?;
            first_address(&ip(&[family, "-o", "address", "show", "dev", device])?)
        })
    })
}

fn ip(arguments: &[&str]) -> Option<String> {
    let output = Command::new(find_program("ip")?).args(arguments).stdin(Stdio::null()).output();
    String::from_utf8(output.ok()?.stdout).ok()
}

fn word_after<'a>(text: &'a str, key: &str) -> Option<&'a str> {
    text.split_whitespace().skip_while(|word| *word != key).nth(1)
}

/// The first global address in the output of `ip -o address` that is neither temporary nor deprecated.
fn first_address(listing: &str) -> Option<IpAddr> {
    let is_passing = |word: &str| matches!(word, "temporary" | "deprecated");
    let line = listing.lines().find(|line| {
        word_after(line, "scope") == Some("global") && !line.split_whitespace().any(is_passing)
    })?;
    let address = word_after(line, "inet").or_else(|| word_after(line, "inet6"))?;
    address.split('/').next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_permanent_global_address_is_chosen() {
        let v4 = "2: eth0    inet 10.0.0.7/24 brd 10.0.0.255 scope global dynamic eth0\\  valid_lft 9sec\n\
                  2: eth0    inet 10.0.0.8/24 scope global secondary eth0\\  valid_lft forever\n";
        assert_eq!(first_address(v4), "10.0.0.7".parse().ok());
        let v6 = "2: eth0    inet6 fe80::1/64 scope link \\  valid_lft forever\n\
                  2: eth0    inet6 fd00::99/64 scope global temporary dynamic \\  valid_lft 9sec\n\
                  2: eth0    inet6 fd00::7/64 scope global \\  valid_lft forever\n";
        assert_eq!(first_address(v6), "fd00::7".parse().ok());
        assert_eq!(first_address(""), None);
    }
}
