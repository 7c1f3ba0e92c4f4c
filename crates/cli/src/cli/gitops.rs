//! `config flux-secret` and `config argocd-secret`: the Secrets with which these tools reach a node.

use clap::Args;
use serde_json::{Value, json};

use super::exit::Exit;
use super::login::kubeconfig_of;
use super::output::to_yaml;
use super::report::{Outcome, Report};
use super::session::Session;

/// Arguments of both commands.
#[derive(Debug, Args)]
pub struct SecretArgs {
    /// Name of the Secret
    #[arg(long, default_value = "krake")]
    name: String,
    /// A DNS name with the addresses of all nodes [default: the address of one node]
    #[arg(long, value_name = "HOST:PORT")]
    shared_name: Option<String>,
}

impl SecretArgs {
    async fn kubeconfig(&self, session: &Session) -> Outcome<Value> {
        let kubeconfig = kubeconfig_of(session, self.shared_name.as_deref()).await?;
        if kubeconfig["users"][0]["user"]["token"].is_null() {
            let text = "a controller needs a token that does not depend on your login";
            let help = "create a user for it with `krakectl user create`, and give its token with --token-file";
            return Err(Report::new(Exit::Usage, "usage", text).help(help).into());
        }
        Ok(kubeconfig)
    }

    fn secret(&self, data: &Value) -> Value {
        json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": self.name}, "stringData": data})
    }

    /// Prints the Secret for `spec.kubeConfig.secretRef` of a Kustomization or a HelmRelease.
    ///
    /// # Errors
    /// When no node answers, or the credentials are no token.
    pub async fn for_flux(&self, session: &Session) -> Outcome {
        let data = json!({"value.yaml": to_yaml(&self.kubeconfig(session).await?)});
        session.ui.out(&to_yaml(&self.secret(&data)))
    }

    /// Prints a cluster Secret of Argo CD. Without `namespaces`, its first forbidden list stops it.
    ///
    /// # Errors
    /// When no node answers, or the credentials are no token.
    pub async fn for_argo(&self, session: &Session, namespaces: &[String]) -> Outcome {
        let kubeconfig = self.kubeconfig(session).await?;
        let cluster = &kubeconfig["clusters"][0]["cluster"];
        let config = json!({"bearerToken": kubeconfig["users"][0]["user"]["token"],
            "tlsClientConfig": {"caData": cluster["certificate-authority-data"], "serverName": cluster["tls-server-name"]}});
        let namespaces = match namespaces {
            [] => session.namespace.clone(),
            named => named.join(","),
        };
        let mut secret = self.secret(&json!({"name": self.name, "server": cluster["server"],
            "namespaces": namespaces, "clusterResources": "false", "config": config.to_string()}));
        secret["metadata"]["labels"] = json!({"argocd.argoproj.io/secret-type": "cluster"});
        session.ui.out(&to_yaml(&secret))
    }
}
