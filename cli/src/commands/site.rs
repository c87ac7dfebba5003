//! `bell site …`.

use std::io::Read;

use bellwether_proto::v1;
use bellwether_types::text::shell_word;
use serde_json::json;

use super::Session;
use super::dr::{change, only, query};
use crate::args::{PairingArgs, SiteCommand, SiteSetArgs};
use crate::client::Sites;
use crate::exit::Failure;
use crate::output::{ToJson, escape, local, now_ms, site as view};

/// The size limit for a token. It is far more than a token with many addresses needs, in any encoding.
const TOKEN_BYTES_MAX: u64 = 64 << 10;

pub async fn run(session: &Session<'_>, command: SiteCommand) -> Result<(), Failure> {
    match command {
        SiteCommand::Invite { name, valid, terms } => invite(session, name, valid, terms).await,
        SiteCommand::Pair { name, token, terms } => pair(session, name, &token, terms).await,
        SiteCommand::List => {
            let all = list(session, None).await?;
            let empty = "no sites yet; see `bell site --help`";
            session.output.table(&all.to_json(), &view::sites(&all), empty)
        }
        SiteCommand::Show { name } => {
            show(session, &only(list(session, Some(&name)).await?, "site", &name)?)
        }
        SiteCommand::Set(args) => set(session, args).await,
        SiteCommand::Remove { name, yes } => {
            let word = shell_word(&name);
            let question =
                format!("End the pairing with site {word}, and forget its quota and mappings?");
            let instead = format!("`bell site show {word}` shows them");
            session.confirm_on_terminal(
                yes,
                &format!("site remove {word}"),
                &question,
                &instead,
            )?;
            let request = v1::SiteRequest { name: name.clone() };
            let call = async |mut client: Sites| client.remove_site(request.clone()).await;
            change(&session.cluster()?, &format!("remove site {name}"), call).await?;
            let text = || escape(&format!("site {name} removed"));
            session.output.result(&json!({ "removed": name }), text)
        }
    }
}

async fn invite(
    session: &Session<'_>,
    name: Option<String>,
    valid_s: u64,
    terms: PairingArgs,
) -> Result<(), Failure> {
    let request = v1::InviteSiteRequest {
        name: name.unwrap_or_default(),
        valid_s,
        addresses: terms.addresses,
        quota_bytes: terms.quota.unwrap_or(0),
        only_mapped_networks: terms.only_mapped_networks,
    };
    let call = async |mut client: Sites| client.invite_site(request.clone()).await;
    let invitation = change(&session.cluster()?, "invite a site", call).await?;
    session.output.result(&invitation.to_json(), || escape(&invitation.token))?;
    session.output.note(&format!(
        "The token pairs one site, and is valid until {}.\n\
         At the other site, run this with a name for this one:\n  bell site pair NAME TOKEN",
        local(invitation.expires_ms)
    ));
    Ok(())
}

async fn pair(
    session: &Session<'_>,
    name: String,
    token: &str,
    terms: PairingArgs,
) -> Result<(), Failure> {
    let what = format!("pair with site {name}");
    let request = v1::PairSiteRequest {
        name,
        token: read_token(token)?,
        addresses: terms.addresses,
        quota_bytes: terms.quota.unwrap_or(0),
        only_mapped_networks: terms.only_mapped_networks,
    };
    let call = async |mut client: Sites| client.pair_site(request.clone()).await;
    let site = change(&session.cluster()?, &what, call).await?;
    session.output.result(&site.to_json(), || escape(&format!("paired with site {}", site.name)))
}

/// Reads the token. No error quotes it, because it is a secret.
fn read_token(argument: &str) -> Result<String, Failure> {
    let bad = |reason: String| {
        Failure::usage(format!("cannot read the token: {reason}"))
            .remedy("give the line that `bell site invite` prints at the other site")
    };
    let mut text = argument.to_owned();
    if argument == "-" {
        let mut bytes = Vec::new();
        let read = std::io::stdin().take(TOKEN_BYTES_MAX + 1).read_to_end(&mut bytes);
        if read.map_err(|error| bad(error.to_string()))? as u64 > TOKEN_BYTES_MAX {
            return Err(bad("it is too long".into()));
        }
        text = bellwether_input::decode(&bytes).map_err(|error| bad(error.to_string()))?;
    }
    // Mail programs and terminals wrap long lines.
    text.retain(|character| !character.is_whitespace());
    if text.is_empty() { Err(bad("it is empty".into())) } else { Ok(text) }
}

async fn list(session: &Session<'_>, name: Option<&str>) -> Result<Vec<v1::Site>, Failure> {
    let request = v1::ListSitesRequest { name: name.unwrap_or_default().to_owned() };
    let call = async |mut client: Sites| client.list_sites(request.clone()).await;
    Ok(query(&session.cluster()?, "list the sites", call).await?.sites)
}

async fn set(session: &Session<'_>, args: SiteSetArgs) -> Result<(), Failure> {
    let what = format!("change site {}", args.name);
    let request = v1::EditSiteRequest {
        name: args.name,
        addresses: args.addresses,
        quota_bytes: args.quota,
        bytes_per_s: args.limit,
        storages: args.map_storage.into_iter().collect(),
        networks: args.map_network.into_iter().collect(),
        only_mapped_networks: if args.only_mapped_networks || args.all_networks {
            Some(args.only_mapped_networks)
        } else {
            None
        },
    };
    let call = async |mut client: Sites| client.edit_site(request.clone()).await;
    show(session, &change(&session.cluster()?, &what, call).await?)
}

fn show(session: &Session<'_>, site: &v1::Site) -> Result<(), Failure> {
    session.output.result(&site.to_json(), || view::site(site, now_ms()))
}
