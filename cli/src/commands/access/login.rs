//! `bell login`, `bell logout` and `bell whoami`.

use std::net::SocketAddr;
use std::path::Path;

use bellwether_pki::{CaPin, IdentityFiles};
use bellwether_proto::v1;
use bellwether_schema::to_json;
use bellwether_types::text::excerpt;
use serde_json::json;

use super::pin::establish_trust;
use super::{change, current_session, query, read_secret, roles, time_or_dash};
use crate::args::LoginArgs;
use crate::client::login::{Bearer, Login, TOKEN_VARIABLE, host_and_port, token_in_environment};
use crate::client::{Cluster, Sessions};
use crate::commands::Session;
use crate::contexts::{Context, Contexts};
use crate::exit::{Exit, Failure};
use crate::output::{Sheet, escape};

pub async fn login(session: &Session<'_>, args: LoginArgs) -> Result<(), Failure> {
    let file = session.contexts()?;
    let all = file.load()?;
    let named = args.name.as_deref().or(session.global.context.as_deref());
    let (known_name, mut login, mut endpoints) =
        match earlier_login(&all, named, args.url.as_deref())? {
            Some((name, login, endpoints)) => (Some(name), login, endpoints),
            None => (named.map(str::to_owned), Login::default(), Vec::new()),
        };
    if let Some(url) = &args.url {
        login.url.clone_from(url);
        endpoints = login.learn(&[]).await?;
    }
    if let Some(name) = &known_name {
        check_context_name(&all, name)?;
    }
    establish_trust(session, &args, &mut login, &endpoints).await?;
    let tls = login.trust.tls()?;
    let connect =
        |bearer| Cluster::https(endpoints.clone(), tls.clone(), bearer, session.global.timeout);
    let call = async |mut api: Sessions| api.get_login_options(v1::LoginOptionsRequest {}).await;
    let options = query(&connect(Bearer::default()), "log in", call).await;
    let cluster_name = options.map_err(|it| explain_connection(it, args.ca.is_some()))?.cluster;
    let name = known_name.unwrap_or_else(|| free_name(&all, &cluster_name));
    check_context_name(&all, &name)?;
    let token = match &args.token_file {
        Some(path) => Some(read_secret(session, "token", Some(path))?.trim().to_owned()),
        None if args.user.is_some() || args.password_stdin => None,
        None => token_in_environment(),
    };
    match token {
        Some(token) => {
            login.user = String::new();
            login.secret = token;
        }
        None => with_password(session, &args, &mut login, connect).await?,
    }
    let who = current_session(&connect(Bearer::new(&login.secret)?)).await?;
    let endpoints = login.learn(&who.web_urls).await?;
    let identity = Login::dir(&file, &name);
    file.change(|all| {
        login.save(&identity)?;
        all.contexts.insert(name.clone(), Context { endpoints, identity, auto_refresh: false });
        all.current = Some(name.clone());
        Ok(())
    })?;
    if token_in_environment().is_some_and(|token| token != login.secret) {
        session
            .output
            .warning(&format!("Unset {TOKEN_VARIABLE}, or commands use it instead of this login"));
    }
    let until = time_or_dash(who.expires_ms);
    session.output.result(&json!({ "context": name, "session": to_json(&who) }), || {
        escape(&format!("logged in as {} until {until}; the current context is {name}", who.name))
    })
}

/// Finds the stored login to renew. Without `url`, it is that of the named or current context. With `url`, it is a
/// login to that address.
fn earlier_login(
    all: &Contexts,
    named: Option<&str>,
    url: Option<&str>,
) -> Result<Option<(String, Login, Vec<SocketAddr>)>, Failure> {
    let address = url.map(host_and_port).transpose()?;
    let wanted = if named.is_none() && url.is_none() { all.current.as_deref() } else { named };
    let mut logins = all.contexts.iter().filter_map(|(name, context)| {
        Some((name.clone(), Login::load(&context.identity).ok()??, context.endpoints.clone()))
    });
    let found = logins.find(|(name, login, _)| match &address {
        None => wanted == Some(name.as_str()),
        Some(address) => {
            wanted.is_none_or(|wanted| wanted == name.as_str())
                && host_and_port(&login.url).is_ok_and(|known| known == *address)
        }
    });
    if found.is_none() && url.is_none() {
        return Err(Failure::usage("there is no earlier login to renew in this context")
            .remedy("give the address of the web console: `bell login https://HOST:7443`"));
    }
    Ok(found)
}

fn explain_connection(failure: Failure, has_ca_file: bool) -> Failure {
    let remedy = if has_ca_file {
        "check that --ca-file holds the CA that signed the server's certificate, and that the certificate names \
         this address"
    } else {
        "use an address that the server's certificate names; if its CA has changed, give --ca-file or --fingerprint"
    };
    if failure.is_untrusted { failure.remedy(remedy) } else { failure }
}

fn free_name(all: &Contexts, cluster: &str) -> String {
    let others = (2..=all.contexts.len() + 1).map(|number| format!("{cluster}-login-{number}"));
    let mut names = [cluster.to_owned(), format!("{cluster}-login")].into_iter().chain(others);
    names.find(|name| !all.contexts.contains_key(name)).unwrap_or_default()
}

/// Refuses a context name that is unsuitable as a file name, or that already belongs to a context with a certificate.
fn check_context_name(all: &Contexts, name: &str) -> Result<(), Failure> {
    let is_plain = name.len() <= 100
        && name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.@".contains(c));
    if !is_plain {
        return Err(Failure::usage(format!("`{}` cannot be the name of a context", excerpt(name)))
            .remedy("give --name with up to 100 letters, digits, dots, underscores and hyphens"));
    }
    match all.contexts.get(name) {
        Some(context) if context.identity.join("cert.pem").exists() => Err(Failure::new(
            Exit::Conflict,
            format!("the context {name} uses a certificate, and is not replaced"),
        )
        .remedy("choose another name with --name")),
        _ => Ok(()),
    }
}

/// Logs in with a password. `connect` is called for each request, so that typing does not count against `--timeout`.
async fn with_password(
    session: &Session<'_>,
    args: &LoginArgs,
    login: &mut Login,
    connect: impl Fn(Bearer) -> Cluster,
) -> Result<(), Failure> {
    let earlier = Some(login.user.clone()).filter(|user| !user.is_empty());
    let user = args.user.clone().or(earlier).or_else(|| session.output.question("User:"));
    let user = user
        .ok_or_else(|| Failure::usage("no user is given").remedy("give --user, or --token-file"))?;
    let source = if args.password_stdin { Some(Path::new("-")) } else { None };
    let password = read_secret(session, "password", source)?;
    let send = async |code: String| {
        let request = v1::LoginRequest {
            user: user.clone(),
            password: password.clone(),
            code,
            cookie: false,
        };
        let call = async |mut api: Sessions| api.login(request.clone()).await;
        change(&connect(Bearer::default()), "log in", call).await
    };
    let mut reply = send(args.code.clone().unwrap_or_default()).await?;
    if reply.code_required
        && let Some(code) = session.output.question("Code from your authenticator app:")
    {
        reply = send(code).await?;
    }
    if reply.code_required {
        return Err(Failure::new(Exit::Forbidden, "cannot log in: this user has a second factor")
            .remedy("give the six digits from the authenticator app with --code"));
    }
    login.user = user;
    login.secret = reply.token;
    Ok(())
}

pub async fn logout(session: &Session<'_>) -> Result<(), Failure> {
    let all = session.contexts()?.load()?;
    let (name, context) = all.choose(session.global.context.as_deref())?;
    let mut login = Login::load(&context.identity)?.ok_or_else(|| {
        Failure::new(
            Exit::Conflict,
            format!("the context {name} uses a certificate, and has no session"),
        )
        .remedy("remove the context with `bell context remove`")
    })?;
    let secret = std::mem::take(&mut login.secret);
    login.save(&context.identity)?;
    if secret.starts_with("bws_") {
        let tls = login.trust.tls()?;
        let bearer = Bearer::new(&secret)?;
        let cluster =
            Cluster::https(context.endpoints.clone(), tls, bearer, session.global.timeout);
        let call = async |mut api: Sessions| api.logout(v1::SessionRequest {}).await;
        match change(&cluster, "end the session", call).await {
            // A refusal means that the session has already ended.
            Err(failure) if failure.exit != Exit::Forbidden => {
                return Err(failure.remedy(
                    "the secret is deleted here, and expires within 12 hours; an administrator can end the session \
                     with `bell user logout`",
                ));
            }
            _ => {}
        }
    } else if !secret.is_empty() {
        session.output.note("The token stays valid; `bell token revoke` revokes it.");
    }
    session.output.result(&json!({ "context": name }), || escape(&format!("logged out of {name}")))
}

pub async fn whoami(session: &Session<'_>) -> Result<(), Failure> {
    let who = current_session(&session.cluster()?).await?;
    let all = session.contexts()?.load()?;
    let fingerprint = fingerprint(all.choose(session.global.context.as_deref())?.1);
    let mut json = to_json(&who);
    json["ca_fingerprint"] = json!(fingerprint);
    let pools = who.pools.iter().map(|it| format!("{}: {}", it.pool, it.permissions.join(" ")));
    let mut sheet = Sheet::new();
    sheet
        .add("Name", who.name.as_str())
        .add(
            "Credential",
            format!("{}{}", who.kind, if who.totp { ", with a second factor" } else { "" }),
        )
        .add("Expires", time_or_dash(who.expires_ms))
        .add(
            "Roles",
            if who.kind == "certificate" { "admin".to_owned() } else { roles(&who.grants) },
        )
        .add("Permissions", who.permissions.join(" "))
        .add("In pools", pools.collect::<Vec<_>>().join("; "))
        .add("Cluster", who.cluster.as_str())
        .add("Console", who.web_urls.join(" "))
        .add("CA fingerprint", fingerprint.unwrap_or_default());
    session.output.result(&json, || sheet.render())
}

/// The fingerprint of the CA that a context trusts.
fn fingerprint(context: &Context) -> Option<String> {
    let ca = match Login::load(&context.identity).ok()? {
        Some(login) => login.trust.pinned().into_iter().next()?,
        None => IdentityFiles::load(&context.identity).ok()?.ca_certificate().clone(),
    };
    CaPin::of(&ca).ok().map(|pin| pin.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wrong_ca_file_is_not_answered_with_advice_to_give_one() {
        for has_ca_file in [false, true] {
            let untrusted = Failure { is_untrusted: true, ..Failure::usage("unknown issuer") };
            let remedy = explain_connection(untrusted, has_ca_file).remedy.unwrap();
            assert_eq!(remedy.contains("give --ca-file"), !has_ca_file, "{remedy}");
        }
    }
}
