//! `bell token …` and `bell certificate …`.

use bellwether_proto::v1;
use bellwether_schema::to_json;
use bellwether_types::text::shell_word;
use serde_json::json;

use super::{change, query, scope, time_or_dash};
use crate::args::{CertificateCommand, TokenCommand};
use crate::client::Users;
use crate::commands::Session;
use crate::exit::Failure;
use crate::output::{Table, escape};

pub async fn token(session: &Session<'_>, command: TokenCommand) -> Result<(), Failure> {
    let cluster = &session.cluster()?;
    match command {
        TokenCommand::Create { name, role, pool, expires } => {
            // The API would interpret 0 as the default.
            let valid_s = expires.map_or(0, |time| time.as_secs().max(1));
            let request =
                v1::CreateTokenRequest { name, role, pool: pool.unwrap_or_default(), valid_s };
            let call = async |mut api: Users| api.create_token(request.clone()).await;
            let new = change(cluster, "create the token", call).await?;
            session.output.result(&to_json(&new), || escape(&new.token))?;
            let until = time_or_dash(new.info.map_or(0, |info| info.expires_ms));
            session
                .output
                .note(&format!("The token is shown only once. It is valid until {until}."));
            Ok(())
        }
        TokenCommand::List => {
            let call = async |mut api: Users| api.list_tokens(v1::ListTokensRequest {}).await;
            print_tokens(session, &query(cluster, "list the tokens", call).await?.tokens)
        }
        TokenCommand::Revoke { name } => {
            let call = async |mut api: Users| {
                api.revoke_token(v1::TokenRequest { name: name.clone() }).await
            };
            change(cluster, "revoke the token", call).await?;
            session
                .output
                .result(&json!({ "revoked": name }), || escape(&format!("token {name} revoked")))
        }
    }
}

fn print_tokens(session: &Session<'_>, tokens: &[v1::ApiToken]) -> Result<(), Failure> {
    let mut table = Table::new(&["NAME", "ROLE", "ON", "CREATED BY", "EXPIRES"]);
    for token in tokens {
        let expires = if token.expired {
            "expired".to_owned()
        } else if token.suspended {
            "suspended".to_owned()
        } else if token.owner_inactive {
            "owner inactive".to_owned()
        } else {
            time_or_dash(token.expires_ms)
        };
        let name = token.name.clone();
        let role = token.role.clone();
        let by = token.created_by.clone();
        table.row(vec![name, role, scope(&token.pool), by, expires]);
    }
    let json = tokens.iter().map(to_json).collect();
    session.output.table(&json, &table, "there are no tokens; see `bell token create --help`")
}

pub async fn certificate(
    session: &Session<'_>,
    command: CertificateCommand,
) -> Result<(), Failure> {
    let reply = match command {
        CertificateCommand::List => {
            let call =
                async |mut api: Users| api.list_certificates(v1::ListCertificatesRequest {}).await;
            query(&session.cluster()?, "list the certificates", call).await?
        }
        CertificateCommand::Revoke { name, serial, yes } => {
            let name = name.unwrap_or_default();
            let serial = serial.unwrap_or_default();
            let (words, what) = if serial.is_empty() {
                (shell_word(&name), format!("all certificates of {name}"))
            } else {
                (format!("--serial {}", shell_word(&serial)), format!("the certificate {serial}"))
            };
            let question = escape(&format!(
                "Revoke {what}? Dependent API tokens are deleted too. This cannot be undone."
            ));
            let instead = "`bell certificate list` shows the certificates";
            session.confirm(yes, &format!("certificate revoke {words}"), &question, instead)?;
            let request = v1::RevokeCertificateRequest { name, serial };
            let call = async |mut api: Users| api.revoke_certificate(request.clone()).await;
            let reply = change(&session.cluster()?, "revoke the certificate", call).await?;
            let is_used =
                |it: &v1::AdminCertificate| it.name == request.name && !it.serial.is_empty();
            if request.serial.is_empty() && !reply.certificates.iter().any(is_used) {
                session
                    .output
                    .warning("No certificate of this name has been used; check the spelling");
            }
            reply
        }
    };
    let mut table = Table::new(&["CURRENT", "NAME", "SERIAL", "FIRST USED", "EXPIRES", "REVOKED"]);
    for it in &reply.certificates {
        let mut cells =
            vec![if it.current { "*" } else { "" }.to_owned(), it.name.clone(), it.serial.clone()];
        cells.extend([it.first_used_ms, it.expires_ms, it.revoked_ms].map(time_or_dash));
        table.row(cells);
    }
    let json = reply.certificates.iter().map(to_json).collect();
    session.output.table(&json, &table, "no administrator certificate has been used")
}
