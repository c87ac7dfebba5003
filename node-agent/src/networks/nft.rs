//! Our two nftables tables, each replaced in one transaction. No other table is read or changed.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::IpAddr;

use super::Error;
use super::program::NFT;

const TABLE: &str = "bellwether";

#[derive(Clone, Copy)]
pub enum Family {
    Inet,
    Bridge,
}

/// Makes the table hold these chains, or removes it if there are none.
///
/// A rule in the table holds a digest of the table's contents. That makes it cheap to check that the table is current,
/// and was not flushed or restored from an old copy.
pub fn ensure(family: Family, chains: Option<&str>) -> Result<(), Error> {
    let (family, what) = match family {
        Family::Inet => ("inet", "load the rules for routing"),
        Family::Bridge => ("bridge", "load the rules for NICs"),
    };
    let mut hasher = DefaultHasher::new();
    chains.unwrap_or_default().hash(&mut hasher);
    let digest = format!("{:016x}", hasher.finish());
    let is_current = match NFT.run(what, &["list", "chain", family, TABLE, "digest"], "") {
        Ok(listed) => listed.contains(&digest),
        Err(error) => chains.is_none() && error.to_string().contains("No such file"),
    };
    if is_current {
        return Ok(());
    }
    // Add the table first, so that the deletion succeeds even if the table was missing.
    let mut script = format!("add table {family} {TABLE}\ndelete table {family} {TABLE}\n");
    if let Some(chains) = chains {
        let stamp = chain("digest", [format!("return comment \"{digest}\"")]);
        script += &format!("table {family} {TABLE} {{\n{stamp}{chains}}}\n");
    }
    NFT.run(what, &["--file", "-"], &script)?;
    tracing::info!(family, digest, "replaced the nftables table");
    Ok(())
}

/// Asks the kernel whether it tracks connections on bridges, without changing any rule. The query loads
/// `nf_conntrack_bridge` if that is a module.
pub fn has_bridge_conntrack() -> bool {
    let probe = chain("probe", ["ct state established accept"]);
    let script = format!("table bridge {TABLE} {{\n{probe}}}\n");
    NFT.run("probe connection tracking", &["--check", "--file", "-"], &script).is_ok()
}

pub fn chain(name: &str, rules: impl IntoIterator<Item = impl Display>) -> String {
    let rules: String = rules.into_iter().map(|rule| format!("    {rule}\n")).collect();
    format!("  chain {name} {{\n{rules}  }}\n")
}

/// A set literal without duplicates; `None` for no elements, which nft would refuse.
pub fn set(elements: impl IntoIterator<Item = impl Display>) -> Option<String> {
    let elements: BTreeSet<String> = elements.into_iter().map(|it| it.to_string()).collect();
    if elements.is_empty() {
        return None;
    }
    Some(format!("{{ {} }}", Vec::from_iter(elements).join(", ")))
}

/// The nft header keyword (`ip` or `ip6`) for this address's family.
pub const fn header_of(address: IpAddr) -> &'static str {
    if address.is_ipv4() { "ip" } else { "ip6" }
}
