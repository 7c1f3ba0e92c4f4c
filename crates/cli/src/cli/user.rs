//! `user …`: users, their tokens and their roles.

use std::time::Duration;

use clap::{Args, Subcommand};
use http::Method;
use krake_access::identity::{UserSpec, UserToken};
use krake_access::{rbac, roles, token};
use krake_model::{Timestamp, Viewed as _};
use serde_json::{Value, json};

use super::args::duration;
use super::exit::Exit;
use super::login::entrance;
use super::report::{Outcome, Report, closest};
use super::session::Session;
use crate::client::{ApplyOptions, Deletion, Request, Resource};

const JSON: &str = "application/json";

/// `user …`
#[derive(Debug, Subcommand)]
pub enum UserCommand {
    /// Create a user for a person or a client, and print its token
    Create {
        /// Name of the user
        name: String,
        /// Its first role.
        #[command(flatten)]
        role: RoleArgs,
        /// A group that it belongs to; repeatable
        #[arg(long, value_name = "NAME")]
        group: Vec<String>,
        /// How long the token is valid, such as 12h or 30d
        #[arg(long, default_value = "30d", value_parser = duration, value_name = "TIME")]
        ttl: Duration,
    },
    /// Print one more token for a user; its others stay valid
    Token {
        /// Name of the user
        name: String,
        /// How long the token is valid, such as 12h or 30d
        #[arg(long, default_value = "30d", value_parser = duration, value_name = "TIME")]
        ttl: Duration,
    },
    /// Revoke tokens of a user
    Revoke {
        /// Name of the user
        name: String,
        /// IDs of the tokens, from `krakectl get users` [default: all]
        id: Vec<String>,
    },
    /// Give a role to a user or a group, also to one of an issuer
    #[command(mut_arg("role", |role| role.required(true)))]
    Grant {
        /// Name of the user, such as anna or campus:anna
        name: String,
        /// The role.
        #[command(flatten)]
        role: RoleArgs,
        /// The name is that of a group
        #[arg(long)]
        group: bool,
    },
    /// Delete a user with its tokens, and take its roles away
    Delete {
        /// Name of the user
        name: String,
    },
    /// Print the command with which users log in
    Invitation,
}

/// A role, and where it counts.
#[derive(Debug, Args)]
pub struct RoleArgs {
    /// view, edit or admin in --namespace; site-operator of --site; federation-admin; or a
    /// ClusterRole of your own in --namespace
    #[arg(long, value_name = "ROLE")]
    role: Option<String>,
    /// The site of a site-operator
    #[arg(long, value_name = "NAME", requires = "role")]
    site: Option<String>,
}

fn users() -> Resource {
    Resource::named("User", "users", false)
}

fn bindings(is_of_namespace: bool) -> Resource {
    match is_of_namespace {
        true => Resource::named("RoleBinding", "rolebindings", true),
        false => Resource::named("ClusterRoleBinding", "clusterrolebindings", false),
    }
}

/// The binding that gives a role to a subject, with its kind. The role is known to exist.
async fn binding(
    session: &Session,
    kind: &str,
    name: &str,
    wanted: &RoleArgs,
) -> Outcome<Option<(Resource, Value)>> {
    let usage = |text: &str| Err(Report::new(Exit::Usage, "usage", text).into());
    let (role, is_of_namespace) = match (wanted.role.as_deref(), &wanted.site) {
        (None, _) => return Ok(None),
        (Some(roles::SITE_OPERATOR), Some(site)) => {
            session
                .client
                .get(&Resource::named("Site", "sites", false).object("", site))
                .await?;
            (roles::of_site(site), false)
        }
        (Some(roles::SITE_OPERATOR), None) => return usage("a site-operator needs --site"),
        (Some(_), Some(_)) => return usage("--site belongs to --role site-operator"),
        (Some(roles::FEDERATION_ADMIN), None) if session.namespace_fixed => {
            return usage(
                "a federation-admin has all namespaces: leave --namespace out, or use --role admin",
            );
        }
        (Some(role), None) => (role.to_owned(), role != roles::FEDERATION_ADMIN),
    };
    if let Some(sealed) = session.sealed.as_ref().filter(|_| is_of_namespace) {
        let command = format!(
            "krakectl seal {} --token {name} --role {role}",
            sealed.namespace
        );
        return usage(&format!(
            "a sealed namespace has tokens instead of users: `{command}`"
        ));
    }
    let stored = Resource::named("ClusterRole", "clusterroles", false).object("", &role);
    if roles::built_in(&role).is_none()
        && session
            .client
            .get(&stored)
            .await
            .is_err_and(|error| error.is_not_found())
    {
        let report = Report::new(
            Exit::NotFound,
            "unknown-role",
            format!("there is no role `{role}`"),
        );
        return Err(report
            .help(match closest(&role, roles::names()) {
                Some(close) => format!("did you mean `{close}`?"),
                None => "`krakectl get clusterroles` lists them".to_owned(),
            })
            .into());
    }
    let resource = bindings(is_of_namespace);
    // Names of objects cannot have all characters that those of users have.
    let title = format!(
        "{role}:{}:{}",
        kind.to_lowercase(),
        name.replace(['/', '%'], "-")
    );
    let mut object = json!({
        "apiVersion": format!("{}/v1", rbac::GROUP), "kind": resource.kind, "metadata": {"name": title},
        "subjects": [{"apiGroup": rbac::GROUP, "kind": kind, "name": name}],
        "roleRef": {"apiGroup": rbac::GROUP, "kind": "ClusterRole", "name": role},
    });
    if is_of_namespace {
        object["metadata"]["namespace"] = session.namespace.as_str().into();
    }
    Ok(Some((resource, object)))
}

async fn bind(session: &Session, (resource, object): &(Resource, Value), dry_run: bool) -> Outcome {
    let options = ApplyOptions {
        force: true,
        dry_run,
    };
    session
        .client
        .apply_object(resource, object, options)
        .await?;
    let text = |pointer| object.pointer(pointer).and_then(Value::as_str);
    let place = text("/metadata/namespace").map_or("the whole federation".to_owned(), |name| {
        format!("the namespace {name}")
    });
    if let (false, Some(name), Some(role)) =
        (dry_run, text("/subjects/0/name"), text("/roleRef/name"))
    {
        session
            .ui
            .note(&format!("{name} has the role {role} in {place}"));
    }
    Ok(())
}

fn now() -> Timestamp {
    Timestamp::from_millis(jiff::Timestamp::now().as_millisecond())
}

/// A token, and what the federation stores of it. The secret never leaves this program but on stdout.
async fn new_token(session: &Session, ttl: Duration) -> Outcome<(String, UserToken)> {
    let federation = session.client.status().await?.federation.id;
    let secret = token::new(&federation, rand::random());
    let stored = UserToken {
        hash: token::hash(&secret),
        expires_at: now().plus_millis(ttl.as_millis() as i64),
    };
    Ok((secret, stored))
}

async fn invitation(session: &Session) -> Outcome<String> {
    let entrance = entrance(&session.client).await?;
    let mut nodes = entrance.nodes.iter();
    let command = nodes.find_map(|(_, api)| {
        Some(format!(
            "krakectl login {} --fingerprint {}",
            api.urls.first()?,
            api.fingerprint()
        ))
    });
    let none = || {
        Report::new(
            Exit::Failed,
            "no-address",
            "no node serves its API over TCP",
        )
        .help("set api.listen")
    };
    Ok(command.ok_or_else(none)?)
}

async fn hand_over(session: &Session, secret: &str, stored: &UserToken) -> Outcome {
    session.ui.out(secret)?;
    let (id, end) = (
        token::id(&stored.hash),
        stored.expires_at.to_seconds_string(),
    );
    session.ui.note(&format!(
        "this token (id {id}) is valid until {end}, and is not shown again"
    ));
    if let Ok(command) = invitation(session).await {
        session
            .ui
            .note(&format!("to log in with it: {command} --token"));
    }
    Ok(())
}

/// Changes an object, and starts again if another client was faster.
async fn change(session: &Session, path: &str, how: impl Fn(&mut Value) -> Outcome) -> Outcome {
    loop {
        let mut object = session.client.get(path).await?;
        how(&mut object)?;
        match session
            .client
            .send(&Request::write(Method::PUT, path, JSON, object.to_string()))
            .await
        {
            Err(error) if error.is_outdated() => {}
            done => return Ok(done.map(drop)?),
        }
    }
}

async fn change_tokens(
    session: &Session,
    name: &str,
    how: impl Fn(&mut Vec<UserToken>) -> Outcome,
) -> Outcome {
    change(session, &users().object("", name), |user| {
        let mut tokens: Vec<UserToken> =
            serde_json::from_value(user["spec"]["tokens"].take()).unwrap_or_default();
        how(&mut tokens)?;
        tokens.retain(|token| token.expires_at > now());
        user["spec"]["tokens"] = json!(tokens);
        Ok(())
    })
    .await
}

async fn revoke(session: &Session, name: &str, ids: &[String]) -> Outcome {
    change_tokens(session, name, |tokens| {
        let has = |id: &&String| tokens.iter().any(|one| token::id(&one.hash) == *id);
        if let Some(id) = ids.iter().find(|id| !has(id)) {
            let report = Report::new(
                Exit::NotFound,
                "not-found",
                format!("{name} has no token {id}"),
            );
            return Err(report.help("`krakectl get users` lists the ids").into());
        }
        tokens.retain(|one| !ids.is_empty() && !ids.iter().any(|id| id == token::id(&one.hash)));
        Ok(())
    })
    .await?;
    let which = if ids.is_empty() {
        "all tokens".to_owned()
    } else {
        ids.join(", ")
    };
    if ids.is_empty() {
        session.ui.note(&format!(
            "tokens of sealed namespaces stay valid: their admins run `krakectl seal NAMESPACE --revoke {name}`"
        ));
    }
    session.ui.out(&format!("revoked {which} of {name}"))
}

/// A later user of the same name must not inherit the roles.
async fn delete(session: &Session, name: &str) -> Outcome {
    let client = &session.client;
    let deleted = client
        .delete_object(&users(), "", name, Deletion::default())
        .await;
    let is_own = |subject: &Value| subject["kind"] == "User" && subject["name"] == name;
    let mut has_roles = false;
    for resource in [bindings(true), bindings(false)] {
        for binding in client.list(&resource.collection(None), false).await?.items {
            let subjects = binding["subjects"]
                .as_array()
                .map_or(&[][..], Vec::as_slice);

            if !subjects.iter().any(is_own) {
                continue;
            }
            has_roles = true;
            if subjects.iter().all(is_own) {
                client
                    .delete_object(
                        &resource,
                        binding.view().namespace(),
                        binding.view().name(),
                        Deletion::default(),
                    )
                    .await?;
                continue;
            }
            change(
                session,
                &resource.object(binding.view().namespace(), binding.view().name()),
                |binding| {
                    let subjects = binding["subjects"].as_array_mut();
                    subjects
                        .into_iter()
                        .for_each(|subjects| subjects.retain(|one| !is_own(one)));
                    Ok(())
                },
            )
            .await?;
        }
    }
    match deleted {
        // The user of an issuer has roles, and no object.
        Err(error) if !(has_roles && error.is_not_found()) => Err(error.into()),
        _ => session
            .ui
            .out(&format!("{} deleted, with its roles", users().title(name))),
    }
}

/// Runs the command.
///
/// # Errors
/// When a node refuses, or none answers.
pub async fn run(session: &Session, command: &UserCommand) -> Outcome {
    match command {
        UserCommand::Create {
            name,
            role,
            group,
            ttl,
        } => {
            let binding = binding(session, "User", name, role).await?;
            if let Some(binding) = &binding {
                bind(session, binding, true).await?;
            }
            let (secret, stored) = new_token(session, *ttl).await?;
            let spec = UserSpec {
                groups: group.clone(),
                tokens: vec![stored.clone()],
                disabled: None,
            };
            let user = json!({"apiVersion": "krake.dev/v1", "kind": "User", "metadata": {"name": name}, "spec": spec});
            session
                .client
                .send(&Request::write(
                    Method::POST,
                    users().collection(None),
                    JSON,
                    user.to_string(),
                ))
                .await?;
            if let Some(binding) = &binding {
                bind(session, binding, false).await?;
            }
            hand_over(session, &secret, &stored).await
        }
        UserCommand::Token { name, ttl } => {
            let (secret, stored) = new_token(session, *ttl).await?;
            let add = |tokens: &mut Vec<UserToken>| {
                tokens.push(stored.clone());
                Ok(())
            };
            change_tokens(session, name, add).await?;
            hand_over(session, &secret, &stored).await
        }
        UserCommand::Revoke { name, id } => revoke(session, name, id).await,
        UserCommand::Grant { name, role, group } => {
            match binding(session, if *group { "Group" } else { "User" }, name, role).await? {
                Some(binding) => bind(session, &binding, false).await,
                None => Ok(()),
            }
        }
        UserCommand::Delete { name } => delete(session, name).await,
        UserCommand::Invitation => session.ui.out(&invitation(session).await?),
    }
}
