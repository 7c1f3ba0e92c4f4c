//! `krake-node adopt` and `krake-node release`: show the node's plan, ask, and wait for its end.

use std::time::{Duration, Instant};

use anyhow::bail;
use krake_config::Config;
use krake_model::ids::is_dns_label;
use krake_node_site::adoption::{Order, Outcome, Plan, Progress, Verb};

use super::leave::Ask;
use crate::api::adoptions::PREFIX;

/// How long the node may take for a plan. It asks the cluster about each object.
const PLAN_TIME: Duration = Duration::from_secs(600);
/// How often the node is asked how far it is.
const INTERVAL: Duration = Duration::from_millis(200);
/// How long the node may not answer. It may restart.
const STALL: Duration = Duration::from_secs(60);

/// The arguments of both commands.
#[derive(Debug)]
pub struct Wish<'a> {
    /// The command.
    pub verb: Verb,
    /// The namespace.
    pub namespace: &'a str,
    /// The backend, if several have the namespace.
    pub backend: Option<&'a str>,
    /// Whether only the plan is shown.
    pub dry_run: bool,
    /// Whether the command waits until the node has finished.
    pub wait: bool,
    /// An administrator's token, if the socket is limited to its site.
    pub login: Option<&'a str>,
}

impl Wish<'_> {
    const fn participle(&self) -> &'static str {
        match self.verb {
            Verb::Adopt => "adopted",
            Verb::Release => "released",
        }
    }

    fn question(&self) -> String {
        let namespace = self.namespace;
        match self.verb {
            Verb::Adopt => format!(
                "this gives {namespace} to the federation, and all sites will store its Secrets"
            ),
            Verb::Release => format!("this takes {namespace} out of the federation"),
        }
    }
}

/// Sends an order. Fails with the obstacles of its plan.
async fn send(config: &Config, wish: &Wish<'_>, order: &Order) -> anyhow::Result<Plan> {
    let http = super::socket_client(config).timeout(PLAN_TIME).build()?;
    let request = http.post(format!("http://node{PREFIX}{}", wish.namespace));
    let request = super::logged_in(request, wish.login);
    let plan: Plan = serde_json::from_value(super::answer(config, request.json(order)).await?)?;
    if !plan.obstacles.is_empty() {
        bail!(
            "namespace {} cannot be {}, and nothing was changed:\n  {}",
            wish.namespace,
            wish.participle(),
            plan.obstacles.join("\n  ")
        );
    }
    Ok(plan)
}

/// Adopts or releases a namespace. `say` gets the plan, and `ask` is called before any change.
///
/// # Errors
/// When the namespace cannot be handed over, when `ask` fails, or when the node does not answer.
pub async fn hand_over(
    config: &Config,
    wish: &Wish<'_>,
    ask: Option<Ask>,
    mut say: impl FnMut(&str),
) -> anyhow::Result<()> {
    let (namespace, participle) = (wish.namespace, wish.participle());
    if !is_dns_label(namespace) {
        bail!("{namespace:?} cannot be the name of a namespace");
    }
    let mut order = Order {
        verb: wish.verb,
        site: config.site.name.clone(),
        backend: wish.backend.map(str::to_owned),
        dry_run: true,
        confirmed: None,
    };
    let mut plan = send(config, wish, &order).await?;
    plan.steps.iter().for_each(|step| say(step));
    if plan.outcome == Outcome::Planned && !wish.dry_run {
        if let Some(ask) = ask {
            ask(&wish.question())?;
            order.confirmed = Some(plan.digest);
        }
        order.dry_run = false;
        plan = send(config, wish, &order).await?;
    }
    match (plan.outcome, wish.verb) {
        (Outcome::Planned, _) => say("dry run: nothing was changed"),
        (Outcome::Done, Verb::Adopt) => say(&format!("namespace {namespace} is adopted already")),
        (Outcome::Done, Verb::Release) => say(&format!(
            "namespace {namespace} is released already, or was deleted"
        )),
        (Outcome::UnderWay, _) if wish.dry_run || !wish.wait => say(&format!(
            "namespace {namespace} is being {participle}; repeat the command to wait for that"
        )),
        (Outcome::UnderWay, _) => {
            until_finished(config, namespace, &mut say).await?;
            say(&format!("namespace {namespace} is {participle}"));
        }
    }
    Ok(())
}

/// Waits for the node, and says what it waits for whenever that changes.
async fn until_finished(
    config: &Config,
    namespace: &str,
    mut say: impl FnMut(&str),
) -> anyhow::Result<()> {
    let (mut told, mut answered_at) = (String::new(), Instant::now());
    loop {
        tokio::time::sleep(INTERVAL).await;
        let answer = match super::read_node(config, &format!("{PREFIX}{namespace}")).await {
            Ok(answer) => answer,
            Err(_) if answered_at.elapsed() < STALL => continue,
            Err(error) => {
                return Err(error.context("the node finishes this when it runs again"));
            }
        };
        answered_at = Instant::now();
        let progress: Progress = serde_json::from_value(answer)?;
        match (progress.is_under_way, progress.problem) {
            (false, None) => return Ok(()),
            (false, Some(problem)) => bail!(problem),
            (true, Some(problem)) if problem != told => {
                say(&problem);
                told = problem;
            }
            (true, _) => {}
        }
    }
}
