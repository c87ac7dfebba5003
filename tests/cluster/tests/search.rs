//! Searching for VMs, and the order in which they are listed.

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::rest::Rest;

use crate::pools::run;
use crate::start_in_process;

/// The names on all pages, which hold two VMs each.
async fn listed(rest: &Rest, parameters: &str) -> Result<String> {
    let (mut names, mut token) = (Vec::new(), String::new());
    loop {
        let page =
            rest.get(&format!("/api/v1/vms?page_size=2&page_token={token}&{parameters}")).await?;
        for vm in page.json["vms"].as_array().with_context(|| format!("{page:?}"))? {
            names.push(vm["spec"]["name"].as_str().context("no name")?.to_owned());
        }
        token = page.json["next_page_token"].as_str().context("no token")?.to_owned();
        if token.is_empty() {
            return Ok(names.join(" "));
        }
    }
}

#[tokio::test]
async fn in_process_vms_are_found_by_terms_and_paged_in_natural_order() -> Result<()> {
    let cluster = start_in_process(1).await?;
    let bell = cluster.bell();
    for vm in ["web-10 --tag prod", "web-2 --tag prod", "Web-3", "web-1", "db-1 --tag prod"] {
        run(bell, &format!("vm create {vm} --memory 64M --kernel /k")).await?;
    }
    let rest = Rest::new(&cluster, 1)?.with_token(&cluster.token("script", "viewer").await?);
    for (parameters, expected) in [
        ("", "Web-3 db-1 web-1 web-10 web-2"),
        ("order=natural", "db-1 web-1 web-2 Web-3 web-10"),
        ("order=natural&query=tag:prod+WEB", "web-2 web-10"),
        ("query=1+web", "web-1 web-10"),
        ("search=1+web", ""),
    ] {
        let names = listed(&rest, parameters).await?;
        ensure!(names == expected, "{parameters}: {names}");
    }
    ensure!(rest.get("/api/v1/vms?order=size").await?.status == 400);

    let table = bell.text(&["vm", "list", "web", "tag:prod"]).await?;
    let names = Vec::from_iter(table.lines().skip(1).filter_map(|line| line.split(' ').next()));
    ensure!(names == ["web-2", "web-10"], "{table}");
    let json = run(bell, "vm list web tag:prod").await?;
    ensure!(json[0]["spec"]["name"] == "web-10", "the JSON is not in the order of the IDs: {json}");
    cluster.finish()
}
