//! `krake-node restore`: begins the federation again from backups.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, bail};
use bytes::Bytes;
use krake_config::Config;
use krake_consensus::{Backup, Command, Expect, Host, Operation, Owner};
use krake_model::decision::Target;
use krake_model::{FederationId, Genesis, GroupId, Member, NodeId, Revision, Timestamp};
use krake_node_catalog::catalog::{PATIENCE, put};
use krake_node_catalog::clock::now;
use krake_node_catalog::level;
use krake_node_catalog::records::{self, Assigned, Gap, NO_REPLICA, Tombstone};
use krake_node_federation::datadir::{DataDir, Membership};
use krake_node_federation::membership;
use krake_node_federation::rpc::client::NoTransport;
use krake_node_site::ledger::Ledger;
use serde_json::{Value, json};

use super::backup::{Summary, genesis_of, read_whole, record, summary};

/// Replica ids that a restore skips, because members that joined after the backup may have them. It
/// also skips all ids below the number of seconds since 1970, so that two restores from one backup
/// give out different ids.
const REPLICAS_SKIPPED: u64 = 1000;
/// Operations in one command, well below the limit.
const OPERATIONS: usize = 100;

/// The result of [`restore`], for its user.
#[derive(Debug)]
pub struct Restored {
    /// What was restored.
    pub summary: Summary,
    /// The incarnation of every group from now on.
    pub incarnation: u32,
    /// The sites whose nodes have to run `krake-node rejoin`.
    pub others: Vec<String>,
    /// Whether the catalog has Secrets that may need the recovery key.
    pub has_encrypted_secrets: bool,
}

/// Reads all files. Returns the newest state of each group, and the bytes of all files together.
fn read_all(paths: &[PathBuf]) -> anyhow::Result<(Backup, usize)> {
    let (mut newest, mut size) = (None::<Backup>, 0);
    for path in paths {
        let bytes = read_whole(path).with_context(|| format!("cannot read {}", path.display()))?;
        let backup = Backup::read(&bytes).with_context(|| format!("{}", path.display()))?;
        size += bytes.len();
        match &mut newest {
            None => newest = Some(backup),
            Some(first) if first.federation == backup.federation => first.merge(backup),
            Some(_) => bail!(
                "{} is of another federation than {}",
                path.display(),
                paths[0].display()
            ),
        }
    }
    Ok((newest.context("name a backup")?, size))
}

/// Begins the federation again from backups in files, or from standard input for
/// [`STREAM`](super::backup::STREAM).
///
/// Each group gets the newest state that one of the backups has. Only this node has the catalog
/// then; the other members come back with `krake-node rejoin`. Invitations are deleted.
///
/// # Errors
/// When a backup is damaged or belongs to another federation, or when this node has a catalog.
pub async fn restore(config: &Config, paths: &[PathBuf]) -> anyhow::Result<Restored> {
    let (backup, bytes) = read_all(paths)?;
    let summary = summary(&backup, &paths[0], bytes)?;
    if let Some(group) = summary.missing.first() {
        bail!(
            "these backups have nothing of {group}: name one more, of another node or an older one"
        );
    }
    let genesis = genesis_of(&backup)?;
    let level = level_of(&backup)?;
    let data = DataDir::open(&config.node.data_dir)?;
    check_target(&data, &genesis, backup.federation)?;
    data.forget_departure()?;
    let identity = data.identity(rand::random)?;
    if backup
        .get(GroupId::META, &records::departed_key(&identity.node()))
        .is_some()
    {
        bail!(
            "the node with the key in {} had left the federation when the backup was taken, and the others refuse it permanently; restore into another data directory (node.data_dir), or move node.key and membership away",
            data.path().display()
        );
    }
    let members: Vec<Member> = backup
        .list(GroupId::META, records::MEMBERS)
        .into_iter()
        .map(|(key, entry)| records::read(key, &entry.value))
        .collect::<Result<_, _>>()?;
    let next: u64 = record(&backup, records::NEXT_REPLICA)?;
    let seconds = u64::try_from(now().as_millis() / 1000).unwrap_or(0);
    let replica = (next + REPLICAS_SKIPPED).max(seconds);
    let own = own_member(config, identity.node(), &members, replica)?;
    let others: Vec<Member> = members
        .iter()
        .filter(|member| member.node != own.node && member.site.name != own.site.name)
        .map(|member| Member {
            replica: NO_REPLICA,
            ..member.clone()
        })
        .collect();
    let mut of_meta = changes(&backup, &own, &others, &members);
    // With `false`, a federation that has lost every administrator's login gets its rights back.
    of_meta.extend(
        (config.federation.limit_operators.into_iter())
            .flat_map(krake_node_catalog::operators::set_limited),
    );
    let mut changed = BTreeMap::from([(GroupId::META, of_meta)]);
    let replaced = members
        .iter()
        .find(|member| member.site.name == own.site.name && member.node != own.node);
    if let Some(before) = replaced {
        changed.extend(taken_over(&backup, before.node, own.node)?);
    }
    let has_encrypted_secrets =
        (backup.groups()).any(|group| !backup.list(group, records::KEYS).is_empty());
    let begun = now();
    for group in backup.groups() {
        let gaps = put(records::RESTORED, gaps(&backup, group, begun)?, Expect::Any);
        changed.entry(group).or_default().push(gaps);
    }
    let owner = membership::owner_of(&genesis, own.node)?;
    let place = data.path().join("catalog.restoring");
    membership::remove_unfinished(&place)?;
    let (seen, boot) = (obeyed(&data)?, data.next_boot()?);
    let restored = async {
        let incarnation = backup.restore(&place, owner, replica, seen, begun)?;
        adjust(&place, owner, &own, boot, changed).await?;
        anyhow::Ok(incarnation)
    };
    let incarnation = match restored.await {
        Ok(incarnation) => incarnation,
        Err(error) => {
            // The disk may be full, and the unfinished catalog would keep the space.
            let _ = membership::remove_unfinished(&place);
            return Err(error.context("nothing is restored"));
        }
    };
    let mut all = vec![own];
    all.extend(others.iter().cloned());
    data.raise_level(level)?;
    data.store_membership(&Membership {
        genesis: genesis.encode()?,
        replica,
        members: all,
    })?;
    let catalog = membership::catalog_path(&data);
    data.rename(&place, &catalog)?;
    Ok(Restored {
        summary,
        incarnation,
        others: others.into_iter().map(|member| member.site.name).collect(),
        has_encrypted_secrets,
    })
}

/// The revisions of a group that are lost, by this restore and earlier ones.
fn gaps(backup: &Backup, group: GroupId, now: Timestamp) -> anyhow::Result<Bytes> {
    let before = backup.get(group, records::RESTORED);
    let before = before.map(|entry| records::read::<Vec<Gap>>(records::RESTORED, &entry.value));
    let mut gaps = before.transpose()?.unwrap_or_default();
    let after = backup.revision_of(group);
    // The same upper end for every group: they are restored together, and a list over several
    // groups has a single revision.
    let until = Revision::next(after, now, 0);
    gaps.push(Gap { after, until });
    Ok(records::write(&gaps))
}

/// The highest incarnation that this site has obeyed. The restored catalog needs a higher one: the
/// site ignores lower ones, and could mistake assignments of the same one for others.
fn obeyed(data: &DataDir) -> anyhow::Result<u32> {
    let path = data.path().join("site.redb");
    if !path.exists() {
        return Ok(0);
    }
    let newest = Ledger::open(&path)?.newest();
    Ok(newest.map_or(0, |epoch| epoch.incarnation))
}

/// The level of the federation in a backup. A program that does not know it would misread records.
fn level_of(backup: &Backup) -> anyhow::Result<u32> {
    let level = match backup.get(GroupId::META, level::KEY) {
        Some(_) => record(backup, level::KEY)?,
        None => level::FIRST,
    };
    if level > level::NEWEST {
        bail!(
            "the backup is of a federation of level {level}, and this krake-node is too old for it; restore it with the version that its members ran"
        );
    }
    Ok(level)
}

fn check_target(data: &DataDir, genesis: &Genesis, federation: FederationId) -> anyhow::Result<()> {
    if let Some((_, own)) = data.membership()?
        && own.federation_id()? != federation
    {
        bail!(
            "the data directory {} belongs to federation `{}`, the backup is of `{}`",
            data.path().display(),
            own.name,
            genesis.name
        );
    }
    let catalog = membership::catalog_path(data);
    let there = catalog.exists() && std::fs::read_dir(&catalog)?.next().is_some();
    if there {
        bail!(
            "there is a catalog in {}: it may be newer than this backup. Save it with krake-node backup, which can be restored as well, and move it away",
            catalog.display()
        );
    }
    if catalog.exists() {
        std::fs::remove_dir(&catalog)?;
    }
    Ok(())
}

/// This node as a member of the restored federation. It may replace an earlier node of its site.
fn own_member(
    config: &Config,
    node: NodeId,
    members: &[Member],
    replica: u64,
) -> anyhow::Result<Member> {
    let name = &config.site.name;
    let known = members.iter().find(|member| member.node == node);
    if let Some(known) = known.filter(|known| known.site.name != *name) {
        bail!(
            "site.name is `{name}`, but this node joined as `{}` and a name cannot be changed",
            known.site.name
        );
    }
    let joined = members.iter().find(|member| member.site.name == *name);
    Ok(Member {
        node,
        replica,
        site: config.site_record(),
        addresses: config.advertised(),
        joined_at: joined.map_or_else(now, |member| member.joined_at),
    })
}

/// The changes to the restored meta group. Only this node keeps a replica id.
fn changes(backup: &Backup, own: &Member, others: &[Member], members: &[Member]) -> Vec<Operation> {
    let mut operations = vec![records::next_replica().put(&(own.replica + 1), Expect::Any)];
    // Otherwise an invitation that was used or revoked after the backup would be valid again.
    for (key, _) in backup.list(GroupId::META, records::TOKENS) {
        operations.push(Operation::Delete {
            key: key.clone(),
            expect: Expect::Any,
        });
    }
    for member in others.iter().chain([own]) {
        operations.push(records::member_key(&member.node).put(member, Expect::Any));
    }
    let replaced = members
        .iter()
        .filter(|member| member.site.name == own.site.name && member.node != own.node);
    for member in replaced {
        operations.push(records::member_key(&member.node).delete(Expect::Any));
    }
    let object_of = |key: &str| {
        let entry = backup.get(GroupId::META, key)?;
        records::read::<Value>(key, &entry.value).ok()
    };
    let (site, node) = membership::objects(own);
    for (plural, new) in [("sites", site), ("nodes", node)] {
        let key = format!("{plural}/{}", own.site.name);
        let object = match object_of(&key) {
            None => new,
            Some(mut object) => {
                for field in ["node", "replica", "addresses"] {
                    if !new["spec"][field].is_null() {
                        object["spec"][field] = new["spec"][field].clone();
                    }
                }
                object
            }
        };
        operations.push(put(key, records::write(&object), Expect::Any));
    }
    for member in others {
        let key = format!("nodes/{}", member.site.name);
        if let Some(mut object) = object_of(&key) {
            object["spec"]["replica"] = json!(NO_REPLICA);
            operations.push(put(key, records::write(&object), Expect::Any));
        }
    }
    operations
}

/// Moves assignments from the site's earlier node to its new one, because the cluster is the same.
fn taken_over(
    backup: &Backup,
    before: NodeId,
    own: NodeId,
) -> anyhow::Result<BTreeMap<GroupId, Vec<Operation>>> {
    let mut operations = BTreeMap::new();
    let take = |target: &mut Target| {
        let is_its = target.node == before;
        if is_its {
            target.node = own;
        }
        is_its
    };
    for group in backup.groups().filter(|group| *group != GroupId::META) {
        let mut changed = Vec::new();
        for (key, entry) in backup.list(group, records::ASSIGN) {
            let mut assign: Assigned = records::read(key, &entry.value)?;
            let copies = assign.copies.iter_mut().map(|copy| &mut copy.target);
            if copies
                .chain(&mut assign.pending)
                .chain(&mut assign.back)
                .filter_map(|at| take(at).then_some(()))
                .count()
                > 0
            {
                changed.push(put(key.clone(), records::write(&assign), Expect::Any));
            }
        }
        for (key, entry) in backup.list(group, records::TOMBS) {
            let mut tomb: Tombstone = records::read(key, &entry.value)?;
            if tomb
                .targets
                .iter_mut()
                .filter_map(|at| take(at).then_some(()))
                .count()
                > 0
            {
                changed.push(put(key.clone(), records::write(&tomb), Expect::Any));
            }
        }
        operations.insert(group, changed);
    }
    Ok(operations)
}

/// Writes the changes as the first commands of the restored groups.
async fn adjust(
    catalog: &Path,
    owner: Owner,
    own: &Member,
    boot: u64,
    changed: BTreeMap<GroupId, Vec<Operation>>,
) -> anyhow::Result<()> {
    let settings = krake_consensus::Config::new(owner, own.replica, catalog.to_owned(), boot);
    let host = Host::start(&settings, Arc::new(NoTransport), now)?;
    host.set_members(vec![membership::info_of(own, true)]).await;
    for (group, mut operations) in changed {
        while !operations.is_empty() {
            let rest = operations.split_off(operations.len().min(OPERATIONS));
            let command = Command::new(operations);
            host.propose(group, command, PATIENCE)
                .await
                .map_err(|error| membership::failure_of(&host, error))?;
            operations = rest;
        }
    }
    host.stop().await;
    Ok(())
}

#[cfg(test)]
mod tests {
    use krake_consensus::BackupWriter;
    use krake_fixtures::{found, open};
    use krake_node_catalog::catalog::Catalog;

    use super::*;
    use crate::commands::backup::save;

    /// The files in a directory, by name. Directories count as empty files.
    fn contents(directory: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
        let entries = std::fs::read_dir(directory).unwrap();
        let paths = entries.map(|entry| entry.unwrap().path());
        let read = |path: PathBuf| {
            let bytes = std::fs::read(&path).unwrap_or_default();
            (path, bytes)
        };
        paths.map(read).collect()
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_backup_of_another_federation_is_refused_and_nothing_changes() {
        let scratch = tempfile::tempdir().unwrap();
        let mut config = Config::default();
        let backup = scratch.path().join("other.backup");
        config.node.data_dir = scratch.path().join("other");
        found(&config.node.data_dir).await;
        save(&config, &backup).await.unwrap();
        config.node.data_dir = scratch.path().join("own");
        found(&config.node.data_dir).await;
        // With a catalog in place, the restore would be refused for another reason.
        std::fs::remove_dir_all(config.node.data_dir.join("catalog")).unwrap();
        let before = contents(&config.node.data_dir);
        let refused = restore(&config, &[backup]).await.unwrap_err().to_string();
        assert!(refused.contains("belongs to federation"), "{refused}");
        assert_eq!(contents(&config.node.data_dir), before);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_new_node_key_takes_over_an_assignment_with_its_lease() {
        use krake_fixtures::{exclusive_at, node};
        let scratch = tempfile::tempdir().unwrap();
        found(scratch.path()).await;
        let federation = open(scratch.path(), 2).await;
        let (catalog, before) = (&federation.catalog, exclusive_at(node(1)));
        let (group, key) = (
            catalog.group_of(&before.app),
            records::assign_key(&before.app),
        );
        let written = |assign: &Assigned| vec![key.put(assign, Expect::Any)];
        // The second write puts the commit of the first one on the disk.
        for _ in 0..2 {
            catalog.propose(group, written(&before)).await.unwrap();
        }
        catalog.stop().await;
        let owner = membership::owner_of(&federation.genesis, federation.own).unwrap();
        let backup = Backup::of_files(&scratch.path().join("catalog"), owner, now()).unwrap();
        let changed = taken_over(&backup, node(1), node(2)).unwrap();
        assert_eq!(changed[&group], written(&exclusive_at(node(2))));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn what_one_backup_lacks_is_taken_from_another_one() {
        let scratch = tempfile::tempdir().unwrap();
        let mut config = Config::default();
        config.site.name = "oslo".to_owned();
        config.node.data_dir = scratch.path().join("oslo");
        found(&config.node.data_dir).await;
        let (federation, host) = krake_fixtures::open_with_host(&config.node.data_dir, 2).await;
        let id = federation.genesis.federation_id().unwrap();
        let groups = Catalog::all_groups(federation.catalog.shards);
        host.read_barrier(&groups, PATIENCE).await.unwrap();
        let saved = |shard: u16| {
            let mut writer = BackupWriter::default();
            let mut bytes = writer.begin(id, now()).unwrap().to_vec();
            for group in [GroupId::META, GroupId::of_shard(shard)] {
                let state = host.group_backup(group).unwrap().unwrap();
                bytes.extend(writer.group(group, state).unwrap());
            }
            bytes.extend(writer.end().unwrap());
            let path = scratch.path().join(format!("{shard}.backup"));
            std::fs::write(&path, bytes).unwrap();
            path
        };
        let [first, second] = [0, 1].map(saved);
        host.stop().await;
        std::fs::remove_dir_all(config.node.data_dir.join("catalog")).unwrap();
        let refused = restore(&config, std::slice::from_ref(&first)).await;
        let refused = refused.unwrap_err().to_string();
        assert!(refused.contains("nothing of shard-1"), "{refused}");
        let restored = restore(&config, &[first, second]).await.unwrap();
        assert_eq!(restored.summary.groups, 3);
    }
}
