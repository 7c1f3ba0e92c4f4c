//! The applications that this node owns: what it remembers of each, and which one it looks at next.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use krake_model::decision::Target;
use krake_model::{AppKey, GroupId, NodeId, Revision, Steady};
use krake_node_catalog::controller::{IDLE_WAIT, Queue};
use krake_owner::Memory;
use parking_lot::Mutex;

/// The longest time between two looks at an application.
const WAIT_MAX: Duration = Duration::from_secs(3600);

/// The result of a look at an application.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Looked {
    /// Look again at this time.
    Again(Steady),
    /// The application does not exist any more.
    Gone,
    /// Another node owns it now.
    NotOurs,
}

/// The applications of the groups that this node leads.
#[derive(Default)]
pub(super) struct OwnedApps {
    memories: BTreeMap<AppKey, Arc<Mutex<Memory>>>,
    pub(super) queue: Arc<Queue<AppKey>>,
    led: BTreeSet<GroupId>,
    /// The newest change of each application that the owner has seen.
    known: BTreeMap<AppKey, Revision>,
    /// The applications whose wishes name each application.
    followers: BTreeMap<AppKey, BTreeSet<AppKey>>,
}

impl OwnedApps {
    /// The number of applications that are remembered, without those of plain Jobs.
    pub(super) fn len(&self) -> usize {
        self.memories.keys().filter(|app| !app.is_job()).count()
    }

    /// The groups that this node leads.
    pub(super) const fn led(&self) -> &BTreeSet<GroupId> {
        &self.led
    }

    /// Sets the groups that this node leads, and forgets the applications of all others. Returns
    /// the groups that it did not lead before.
    pub(super) fn lead(
        &mut self,
        led: BTreeSet<GroupId>,
        group_of: impl Fn(&AppKey) -> GroupId,
    ) -> Vec<GroupId> {
        if led == self.led {
            return Vec::new();
        }
        let is_led = |app: &AppKey| led.contains(&group_of(app));
        self.memories.retain(|app, _| is_led(app));
        self.queue.retain_due(is_led);
        self.known.retain(|app, _| is_led(app));
        let new = led.difference(&self.led).copied().collect();
        self.led = led;
        new
    }

    /// What the owner remembers of an application.
    pub(super) fn memory(&mut self, app: &AppKey) -> Arc<Mutex<Memory>> {
        Arc::clone(self.memories.entry(app.clone()).or_default())
    }

    /// What the owner remembers of an application that it has looked at.
    pub(super) fn known(&self, app: &AppKey) -> Option<Arc<Mutex<Memory>>> {
        self.memories.get(app).map(Arc::clone)
    }

    /// Notes that the owner has seen all changes of the application up to this revision.
    pub(super) fn has_seen(&mut self, app: &AppKey, revision: Revision) {
        let known = self.known.entry(app.clone()).or_default();
        *known = revision.max(*known);
    }

    /// Whether a change of an application calls for a look. The owner's own writes do not.
    pub(super) fn is_news(&self, group: GroupId, app: &AppKey, revision: Revision) -> bool {
        let known = self.known.get(app);
        self.led.contains(&group) && known.is_none_or(|known| *known < revision)
    }

    /// Queues a look at the applications whose memory `is_meant`.
    fn look_where(&mut self, is_meant: impl Fn(&mut Memory) -> bool) {
        for (app, memory) in &self.memories {
            if is_meant(&mut memory.lock()) {
                self.queue.add(app.clone());
            }
        }
    }

    /// Queues a new decision about all applications. Those that no report of a site can help are
    /// left out, unless `excluded` is set.
    pub(super) fn decide_all(&mut self, excluded: bool) {
        self.look_where(|memory| memory.reconsider(excluded));
    }

    /// Queues a new decision about an application, if this node owns it.
    pub(super) fn decide(&mut self, app: &AppKey) {
        if let Some(memory) = self.memories.get(app) {
            memory.lock().reconsider(true);
            self.queue.add(app.clone());
        }
    }

    /// Notes that an application depends on where these others of its namespace run.
    pub(super) fn follow<'a>(&mut self, app: &AppKey, names: impl Iterator<Item = &'a String>) {
        for name in names {
            let followers = self
                .followers
                .entry(AppKey::new(&app.namespace, name))
                .or_default();
            followers.insert(app.clone());
        }
    }

    /// Queues a new decision about the applications that depend on where this one runs. Each notes
    /// that again if it still does.
    pub(super) fn decide_followers(&mut self, app: &AppKey) {
        for follower in self.followers.remove(app).unwrap_or_default() {
            self.decide(&follower);
        }
    }

    /// Queues a new decision about the idle applications, because a site has changed.
    pub(super) fn wake(&mut self) {
        self.look_where(Memory::wake);
    }

    /// Forgets why these sites did not take applications, because their records have changed.
    pub(super) fn forget(&self, sites: &BTreeSet<String>) {
        for memory in self.memories.values() {
            memory.lock().forget(sites);
        }
    }

    /// Queues a look at the applications with a copy at one of these nodes.
    pub(super) fn look_at_copies(&mut self, nodes: &BTreeSet<NodeId>) {
        self.look_where(|memory| memory.is_at(nodes));
    }

    /// Queues a look at the applications that wait for a site, because the backends that are
    /// `is_meant` may take them now.
    pub(super) fn ask_again(&mut self, is_meant: impl Fn(&Target) -> bool) {
        self.look_where(|memory| memory.ask_again(&is_meant));
    }

    /// Ends a reconciliation of an application of this group. Returns the time until the next one.
    pub(super) fn done(
        &mut self,
        app: &AppKey,
        group: GroupId,
        looked: Looked,
        clock: Steady,
    ) -> Option<Duration> {
        let wait = match looked {
            Looked::Again(at) => Some((at - clock).min(WAIT_MAX)),
            // Another node led the group for a moment, which this node has not noticed.
            Looked::NotOurs if self.led.contains(&group) => Some(IDLE_WAIT),
            Looked::NotOurs | Looked::Gone => None,
        };
        if wait.is_none() {
            self.memories.remove(app);
            self.known.remove(app);
            self.followers.retain(|_, followers| {
                followers.remove(app);
                !followers.is_empty()
            });
        }
        wait
    }
}

#[cfg(test)]
mod tests {
    use krake_node_catalog::controller::IDLE_WAIT;
    use tokio::time::Instant;

    use super::*;

    const GROUP: GroupId = GroupId::from_number(1);
    const OTHER: GroupId = GroupId::from_number(2);
    const CLOCK: Steady = Steady::NEVER.plus_millis(-1_000_000);

    /// Applications whose names begin with `o` are in [`OTHER`].
    fn group_of(app: &AppKey) -> GroupId {
        if app.name.starts_with('o') {
            OTHER
        } else {
            GROUP
        }
    }

    fn app(name: &str) -> AppKey {
        AppKey::new("default", name)
    }

    /// Leads [`GROUP`], with a look at these applications queued.
    fn apps(names: &[&str]) -> OwnedApps {
        let mut apps = OwnedApps::default();
        assert_eq!(apps.lead([GROUP].into(), group_of), [GROUP]);
        names.iter().for_each(|name| apps.queue.add(app(name)));
        apps
    }

    impl OwnedApps {
        fn end(&mut self, app: &AppKey, group: GroupId, looked: Looked, now: Instant) {
            let wait = self.done(app, group, looked, CLOCK);
            self.queue.done(app, wait.map(|wait| now + wait));
        }
    }

    fn next(apps: &mut OwnedApps, now: Instant) -> Option<String> {
        apps.queue
            .next(now)
            .ok()
            .inspect(|app| drop(apps.memory(app)))
            .map(|app| app.name)
    }

    #[test]
    fn an_app_is_looked_at_by_one_and_again_when_something_came_meanwhile() {
        let (mut apps, now) = (apps(&["a", "b"]), Instant::now());
        assert_eq!(next(&mut apps, now).as_deref(), Some("a"));
        apps.queue.add(app("a"));
        apps.queue.add(app("a"));
        assert_eq!(next(&mut apps, now).as_deref(), Some("b"));
        assert_eq!(next(&mut apps, now), None);
        let later = Looked::Again(CLOCK.plus_millis(60_000));
        apps.end(&app("a"), GROUP, later, now);
        assert_eq!(next(&mut apps, now).as_deref(), Some("a"));
        apps.end(&app("a"), GROUP, later, now);
        assert_eq!(next(&mut apps, now), None);
    }

    #[test]
    fn it_is_looked_at_again_when_it_is_time_or_something_comes() {
        let (mut apps, now) = (apps(&["a"]), Instant::now());
        let look = |apps: &mut OwnedApps, at: Instant, wait: i64| {
            assert_eq!(next(apps, at).as_deref(), Some("a"));
            let again = Looked::Again(CLOCK.plus_millis(wait));
            apps.end(&app("a"), GROUP, again, at);
        };
        look(&mut apps, now, 300);
        let millis = Duration::from_millis;
        assert_eq!(apps.queue.next(now).err(), Some(millis(300)));
        assert_eq!(apps.queue.next(now + millis(299)).err(), Some(millis(1)));
        look(&mut apps, now + millis(300), 60_000);
        // The wait is limited, however long nothing is due.
        assert_eq!(apps.queue.next(now + millis(300)).err(), Some(IDLE_WAIT));
        apps.queue.add(app("a"));
        // A time that has passed is due at once.
        look(&mut apps, now + millis(300), -5);
        look(&mut apps, now + millis(300), 0);
    }

    #[test]
    fn what_is_gone_or_of_others_is_forgotten() {
        let (mut apps, now) = (apps(&["a", "b", "other"]), Instant::now());
        for (name, looked) in [
            ("a", Looked::Gone),
            ("b", Looked::NotOurs),
            ("other", Looked::NotOurs),
        ] {
            assert_eq!(next(&mut apps, now).as_deref(), Some(name));
            apps.has_seen(&app(name), Revision::from_number(1));
            apps.end(&app(name), group_of(&app(name)), looked, now);
        }
        // This node still leads the group of `b`, so it looks again.
        assert_eq!(apps.len(), 1);
        assert_eq!(next(&mut apps, now + IDLE_WAIT).as_deref(), Some("b"));
        assert!(apps.is_news(GROUP, &app("a"), Revision::from_number(1)));
        assert!(!apps.is_news(GROUP, &app("b"), Revision::from_number(1)));
    }

    #[test]
    fn who_leads_no_more_forgets_and_who_leads_anew_is_told() {
        let (mut apps, now) = (apps(&["a"]), Instant::now());
        assert_eq!(next(&mut apps, now).as_deref(), Some("a"));
        let again = Looked::Again(CLOCK.plus_millis(10));
        apps.end(&app("a"), GROUP, again, now);
        assert_eq!(apps.lead([GROUP, OTHER].into(), group_of), [OTHER]);
        assert_eq!(apps.len(), 1);
        assert!(apps.lead([OTHER].into(), group_of).is_empty());
        assert_eq!((apps.len(), next(&mut apps, now + IDLE_WAIT)), (0, None));
        assert_eq!(apps.led(), &[OTHER].into());
    }

    #[test]
    fn what_the_owner_wrote_is_no_news() {
        let mut apps = apps(&[]);
        let a = app("a");
        assert!(apps.is_news(GROUP, &a, Revision::from_number(2)));
        apps.has_seen(&a, Revision::from_number(2));
        apps.has_seen(&a, Revision::from_number(1));
        assert!(!apps.is_news(GROUP, &a, Revision::from_number(2)));
        assert!(apps.is_news(GROUP, &a, Revision::from_number(3)));
        assert!(!apps.is_news(OTHER, &a, Revision::from_number(3)));
    }
}
