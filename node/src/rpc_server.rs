//! Answers what other nodes send: consensus frames, requests, and newcomers.

use std::sync::{Arc, OnceLock};

use async_trait::async_trait;
use krake_consensus::Host;
use krake_gossip::Handler;
use krake_model::{GroupId, NodeId};
use krake_node_catalog::level;
use krake_node_catalog::records::{self, CopyReport};
use krake_node_federation::federation::Federation;
use krake_node_federation::membership::{invitations, ports, replacement, standing};
use krake_node_federation::rpc::client::{FOR_CONSENSUS, FOR_NODE};
use krake_node_federation::rpc::{self, Knock, Reply, Request};
use krake_node_owner::controller::Owner;
use krake_node_site::agent::Agent;
use krake_node_site::pods::SitePods;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio_util::task::AbortOnDropHandle;

/// The parts of a node that answer.
pub struct Services {
    /// The replicas of the catalog, which get the messages of the others.
    pub host: Host,
    /// The catalog and the members.
    pub federation: Federation,
    /// This site's agent, which reserves capacity.
    pub agent: Agent,
    /// The owner of the applications that this node decides about.
    pub owner: Owner,
    /// Takes the copy reports for that owner.
    pub reports: mpsc::Sender<CopyReport>,
    /// The file in which a founder has the admin token.
    pub admin_token_file: std::path::PathBuf,
    /// Serves the pods of this site.
    pub pods: SitePods,
    /// The runtime for requests to the node, which may take long. The network delivers them on a
    /// thread that all connections share.
    pub work: Handle,
}

impl Services {
    async fn answer(&self, from: NodeId, bytes: &[u8]) -> Result<Vec<u8>, String> {
        let reply = match rpc::decode::<Request>(bytes) {
            Err(error) => Reply::Error {
                message: error.to_string(),
            },
            Ok(request) => self.reply(from, request).await,
        };
        rpc::encode(&reply)
            .map(|bytes| bytes.to_vec())
            .map_err(|error| error.to_string())
    }

    async fn reply(&self, from: NodeId, request: Request) -> Reply {
        let catalog = &self.federation.catalog;
        let is_about_members = matches!(
            request,
            Request::MembersOf
                | Request::Replace(_)
                | Request::GivesVotes(_)
                | Request::NewestLevel
                | Request::Relayed
        );
        let pause = self.federation.pause.lock().clone();
        if let Some(message) = pause.filter(|_| !is_about_members) {
            return Reply::Error { message };
        }
        match request {
            Request::Unused2 | Request::Unused3 => Reply::Error {
                message: "this node does not know the request".to_owned(),
            },
            Request::MembersOf => {
                let has_meta = catalog.check_here(&[GroupId::META]).is_ok();
                Reply::MembersOf {
                    incarnation: has_meta.then(|| catalog.incarnation(GroupId::META)),
                    members: catalog.members(),
                }
            }
            Request::Replace(lost) => replacement::reply(catalog, from, lost).await,
            Request::GivesVotes(node) => {
                let giving_votes = self.federation.giving_votes.lock();
                Reply::Noted(vec![giving_votes.contains(&node)])
            }
            Request::Reserve(request) => {
                self.agent
                    .capacity
                    .bid_apart(request, Default::default(), Vec::new())
                    .await
            }
            Request::AskRoom(request) => self.agent.capacity.ask_room(request).await,
            Request::Bid(request, terms) => {
                self.agent
                    .capacity
                    .bid_apart(request, terms, Vec::new())
                    .await
            }
            Request::ForDemand(request) => {
                let terms = krake_placement::trade::Terms {
                    is_for_demand: true,
                    ..Default::default()
                };
                self.agent.capacity.bid(request, terms).await
            }
            Request::BidApart(request, terms, names) => {
                self.agent.capacity.bid_apart(request, terms, names).await
            }
            Request::Ticket(ticket, manifests) => {
                Reply::Standing(self.agent.capacity.take_ticket(ticket, manifests).await)
            }
            Request::Call(app, call) => Reply::Noted(vec![self.owner.called(from, &app, &call)]),
            Request::FindClaims(app, names) => {
                Reply::Backends(self.agent.storage.backends_with(&app, &names).await)
            }
            Request::Relayed => Reply::Relayed(self.federation.network.relayed()),
            Request::NewestLevel => Reply::NewestLevel(level::NEWEST),
            Request::CheckBackends => Reply::Findings(self.findings().await),
            Request::AskClosing | Request::CheckTenancy => {
                self.agent.tenancies.answer(&request).await
            }
            Request::CheckGateways => Reply::Findings(self.agent.gateways.gateway_findings()),
            Request::TryGateways => Reply::Doubts(
                crate::api::public::try_gateways(&self.federation, |node| node == from).await,
            ),
            Request::AskTraffic(app) => Reply::Traffic(
                serde_json::to_vec(&self.agent.gateways.traffic_of(&app)).unwrap_or_default(),
            ),
            Request::Sealed(question) => self.agent.holder.answer_holder(from, &question).await,
            Request::AskPurge(app, revision) => {
                Reply::Purge(self.agent.purges.answer(&app, revision).await)
            }
            Request::Secrets(question) => {
                krake_node_objects::secrets::holder::answer(&self.federation, &question).await
            }
            Request::Stakes(stakes) => Reply::Noted(self.agent.capacity.note_stakes(stakes)),
            Request::Release(release) => {
                self.agent.capacity.release(&release);
                Reply::Noted(Vec::new())
            }
            Request::Displace(_) | Request::Leave(..) | Request::Stay(..) => {
                self.owner.exchange(request).await
            }
            Request::Copies(reports) => Reply::Noted(self.take_reports(from, reports).await),
        }
    }

    /// Passes reports about copies to the owner. Returns for each whether this node is that.
    async fn take_reports(&self, from: NodeId, reports: Vec<Vec<u8>>) -> Vec<bool> {
        let mut noted = Vec::new();
        for bytes in reports {
            noted.push(match report_of(from, &bytes) {
                Some(report) if self.owner.owns(&report.app) => {
                    self.reports.send(report).await.is_ok()
                }
                _ => false,
            });
        }
        noted
    }

    async fn findings(&self) -> Vec<(String, String)> {
        let mut findings = self.agent.backend_findings().await;
        let Federation { catalog, site, .. } = &self.federation;
        findings.extend(krake_node_catalog::operators::finding(
            catalog,
            site,
            &self.admin_token_file,
        ));
        findings
    }

    async fn admit(&self, from: NodeId, bytes: &[u8]) -> Result<Vec<u8>, String> {
        let reply = match rpc::decode(bytes).map_err(|error| error.to_string())? {
            Knock::Join(request) => {
                invitations::admit(&self.federation, from, &request, level::FIRST).await
            }
            Knock::JoinAt(request, level) => {
                invitations::admit(&self.federation, from, &request, level).await
            }
            Knock::TryPorts(trial) => ports::answer(&self.federation, &trial).await?,
            Knock::Standing => standing::reply(&self.federation.catalog, from),
        };
        rpc::encode(&reply)
            .map(|bytes| bytes.to_vec())
            .map_err(|error| error.to_string())
    }
}

/// Reads the report about a copy. A node may only report about copies at its own site.
fn report_of(from: NodeId, bytes: &[u8]) -> Option<CopyReport> {
    let report = records::read::<CopyReport>("a copy's report", bytes);
    report.ok().filter(|report| report.node == from)
}

/// Receives what the network delivers.
#[derive(Default)]
pub struct NodeHandler {
    services: OnceLock<Arc<Services>>,
}

impl std::fmt::Debug for NodeHandler {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("NodeHandler").finish_non_exhaustive()
    }
}

impl NodeHandler {
    /// Sets what answers. Until then every request is refused.
    pub fn complete(&self, services: Services) {
        let _ = self.services.set(Arc::new(services));
    }

    fn services(&self) -> Result<Arc<Services>, String> {
        let services = self.services.get().cloned();
        services.ok_or_else(|| "the node is starting".to_owned())
    }
}

/// Answers in the runtime `work`, and stops when the asking node no longer waits.
async fn answer_in(
    work: &Handle,
    answer: impl Future<Output = Result<Vec<u8>, String>> + Send + 'static,
) -> Result<Vec<u8>, String> {
    let answer = AbortOnDropHandle::new(work.spawn(answer)).await;
    answer.unwrap_or_else(|error| Err(error.to_string()))
}

#[async_trait]
impl Handler for NodeHandler {
    fn frame(&self, from: NodeId, bytes: &[u8]) {
        if let Some(services) = self.services.get() {
            services.host.receive(from, bytes);
        }
    }

    async fn call(&self, from: NodeId, bytes: &[u8]) -> Result<Vec<u8>, String> {
        let services = self.services()?;
        match bytes.split_first() {
            Some((&FOR_CONSENSUS, rest)) => {
                let host = &services.host;
                host.handle_call(from, rest).await
            }
            Some((&FOR_NODE, rest)) => {
                let (work, bytes) = (services.work.clone(), rest.to_vec());
                answer_in(&work, async move { services.answer(from, &bytes).await }).await
            }
            _ => Err("not a question this node knows".to_owned()),
        }
    }

    fn tunnel(&self, from: NodeId, tunnel: tokio::io::DuplexStream) {
        if let Some(services) = self.services.get() {
            services
                .work
                .spawn(services.pods.clone().serve(from, tunnel));
        }
    }

    async fn join(&self, from: NodeId, bytes: &[u8]) -> Result<Vec<u8>, String> {
        let services = self.services()?;
        let (work, bytes) = (services.work.clone(), bytes.to_vec());
        answer_in(&work, async move { services.admit(from, &bytes).await }).await
    }
}

#[cfg(test)]
mod tests {
    use krake_fixtures::node;
    use krake_model::{AppKey, AppUid, Epoch};
    use krake_node_catalog::records::ReportedState;

    use super::*;

    #[test]
    fn a_node_reports_only_about_its_own_site() {
        let (uid, app) = (
            AppUid::new(uuid::Uuid::nil()),
            AppKey::new("default", "shop"),
        );
        let report = CopyReport::new(
            uid,
            app,
            (node(1), "default"),
            Epoch::default(),
            ReportedState::Ready,
        );
        let bytes = records::write(&report);
        assert_eq!(report_of(node(1), &bytes), Some(report));
        assert_eq!(report_of(node(2), &bytes), None);
        assert_eq!(report_of(node(1), b"{}"), None);
    }
}
