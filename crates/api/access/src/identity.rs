//! Users, the issuers that vouch for others, and what a client needs to log in.

use std::collections::BTreeMap;

use krake_model::{NodeId, Timestamp};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The group of all clients that have proved who they are.
pub const AUTHENTICATED: &str = "system:authenticated";
/// The name of clients with the admin token.
pub const ADMIN: &str = "krake:admin";
/// A name that the certificate of every node has. A client that expects it can use any address of
/// any node. No resolver knows it: `.internal` is reserved for private use.
pub const SERVER_NAME: &str = "api.krake.internal";
/// The path at which every node tells anybody its [`Entrance`].
pub const ENTRANCE_PATH: &str = "/v1/login";

/// The name of clients at the socket of a site's node.
pub fn operator_of(site: &str) -> String {
    format!("krake:operator:{site}")
}

/// Whether only nodes may give out this name of a user or group.
pub fn is_reserved(name: &str) -> bool {
    name.starts_with("system:") || name.starts_with("krake:")
}

/// The user or program that makes a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Principal {
    /// Its name.
    pub name: String,
    /// The groups that it belongs to.
    pub groups: Vec<String>,
    /// Whether it needs no role: it has the admin token, or is at a socket that is not limited.
    pub unlimited: bool,
}

impl Principal {
    /// A principal whose roles say what it may do.
    pub fn user(name: String, mut groups: Vec<String>) -> Self {
        groups.push(AUTHENTICATED.to_owned());
        Self {
            name,
            groups,
            unlimited: false,
        }
    }

    /// A principal with all rights.
    pub fn unlimited(name: String) -> Self {
        Self {
            unlimited: true,
            ..Self::user(name, Vec::new())
        }
    }
}

/// A person or a client with tokens. Role bindings give it permissions.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct UserSpec {
    /// Groups that the user belongs to when it shows one of its tokens.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 100))]
    pub groups: Vec<String>,
    /// The tokens of the user. `krakectl user token` adds one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 100))]
    pub tokens: Vec<UserToken>,
    /// Refuse all requests under this name, also with a certificate or an OpenID login.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disabled: Option<bool>,
}

/// A token, without its secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct UserToken {
    /// The BLAKE3 hash of the token, in hexadecimal digits.
    pub hash: String,
    /// The end of the token, in RFC 3339 form.
    #[schemars(with = "String")]
    pub expires_at: Timestamp,
}

/// An authority that says who users are: an OpenID provider, or a CA for client certificates.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct IssuerSpec {
    /// An OpenID Connect provider. Users show its ID tokens.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub oidc: Option<Oidc>,
    /// Certificates (PEM) that sign those of clients. The common name of a client's certificate is
    /// the user, and its organizations are the groups.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_certificate_authority: Option<String>,
    /// Text before the names of this issuer's users and groups, so that they differ from those of
    /// others. The default is the issuer's name and a colon.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub prefix: Option<String>,
}

/// An OpenID Connect provider.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Oidc {
    /// The provider's `https://` address, exactly as in the claim `iss` of its tokens.
    pub url: String,
    /// The public client that is registered for the federation. Tokens must have it as audience.
    pub client_id: String,
    /// The client's secret, for providers that give one to clients on users' machines, such as
    /// Google. Nodes tell it to every client, so never use that of a confidential client.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_secret: Option<String>,
    /// The address on the user's machine to which the browser returns, exactly as it is registered.
    /// The default is `http://127.0.0.1:8000/callback`, with another port if that one is taken.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub redirect_url: Option<String>,
    /// Further parameters of the login page, such as `prompt: consent`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub parameters: BTreeMap<String, String>,
    /// Scopes that `krakectl login` asks for besides `openid`, such as `email` or `offline_access`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub scopes: Vec<String>,
    /// The claim with the user's name. The default is `sub`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub username_claim: Option<String>,
    /// The claim with the user's groups, or a path such as `realm_access.roles`. The default is
    /// `groups`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub groups_claim: Option<String>,
    /// Certificates (PEM) that sign the provider's own, if the system's do not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificate_authority: Option<String>,
}

impl IssuerSpec {
    /// The principal for a user and groups of the issuer with the name `issuer`. Reserved groups
    /// are left out.
    ///
    /// # Errors
    /// When the user's name is empty or reserved.
    pub fn principal<'a>(
        &self,
        issuer: &str,
        user: &str,
        groups: impl Iterator<Item = &'a str>,
    ) -> Result<Principal, String> {
        let prefix = self.prefix.clone().unwrap_or_else(|| format!("{issuer}:"));
        let name = format!("{prefix}{user}");
        if user.is_empty() || is_reserved(&name) || name.contains(char::is_control) {
            let name = name.escape_debug();
            return Err(format!("`{name}` cannot be the name of a user"));
        }
        let groups = groups.map(|group| format!("{prefix}{group}"));
        let groups = groups.filter(|group| !is_reserved(group));
        Ok(Principal::user(name, groups.collect()))
    }
}

/// How clients reach the API of a node. It is `spec.api` of the Node object.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NodeApi {
    /// Addresses as `https://HOST:PORT`.
    pub urls: Vec<String>,
    /// The certificate (PEM) that signs the node's own for [`SERVER_NAME`].
    pub certificate_authority: String,
    /// The node's id, and its signature of the site's name and that certificate. A client that
    /// knows the id need not believe the catalog.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub signed_by: Option<(NodeId, String)>,
}

impl NodeApi {
    /// Whether its first address leads to it only from its own host.
    pub fn is_on_loopback(&self) -> bool {
        self.urls.first().is_some_and(|url| is_loopback(url))
    }

    /// A text that identifies the node's CA, for people to compare.
    pub fn fingerprint(&self) -> String {
        let hash = blake3::hash(self.certificate_authority.trim().as_bytes());
        hash.to_hex()[..40].to_owned()
    }
}

/// Whether a URL, or the path of a socket, stays on the client's host.
pub fn is_loopback(url: &str) -> bool {
    let host = url.split_once("://").map_or(url, |(_, host)| host);
    let beginnings = ["127.", "[::1]", "localhost:", "/"];
    beginnings.iter().any(|near| host.starts_with(near))
}

/// What a client needs to log in.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Entrance {
    /// The name of the federation.
    pub federation: String,
    /// The nodes by the name of their site, beginning with the one that answers.
    pub nodes: Vec<(String, NodeApi)>,
    /// The OpenID providers by name.
    pub issuers: Vec<(String, Oidc)>,
    /// The CA (PEM) of the answering node for a client on its host that asks for no name, as
    /// fabric8 does. Empty unless the node's first address is a loopback address.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub loopback_authority: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_issuer_cannot_give_out_reserved_names() {
        let groups = || ["ops", "system:masters"].into_iter();
        let named = IssuerSpec::default().principal("campus", "anna", groups());
        assert_eq!(named.unwrap().name, "campus:anna");
        let plain = IssuerSpec {
            prefix: Some(String::new()),
            ..IssuerSpec::default()
        };
        let anna = plain.principal("campus", "anna", groups()).unwrap();
        assert_eq!(anna.groups, ["ops", AUTHENTICATED]);
        for name in [ADMIN, "system:anonymous", "", "a\nb"] {
            assert!(plain.principal("campus", name, groups()).is_err(), "{name}");
        }
        assert!(
            IssuerSpec::default()
                .principal("krake", "admin", groups())
                .is_err()
        );
    }
}
