//! Every label, annotation and finalizer below `krake.dev/`.
//!
//! The reserved keys and the checks of admission follow from this table. After a change, write
//! `docs/reference/status.md` again: `KRAKE_WRITE=1 cargo test -p krake-model reference`.

use self::Form::*;
use self::Role::*;
use self::Writer::*;

/// The values of an annotation that users set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Form {
    /// `"true"` or `"false"`. Admission refuses other values in manifests.
    Flag,
    /// A whole number, which admission checks, too.
    Number,
    /// A duration, which admission checks, too.
    Time,
    /// `"true"`. Any other value counts as absent.
    Mark,
    /// The text that is described here. Its reader checks it.
    Text(&'static str),
}

/// Where an object has a key that Krake sets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "these are Kubernetes' terms")]
pub enum Role {
    Label,
    Annotation,
    LabelAndAnnotation,
    Finalizer,
    Field,
}

/// Who may write a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Writer {
    /// Users.
    User(Form),
    /// Only Krake. Admission refuses the key in manifests.
    Reserved(Role),
    /// Krake, but admission accepts the key in manifests.
    Krake(Role),
}

/// A row of the table.
#[derive(Clone, Copy, Debug)]
pub struct Key {
    /// The key itself.
    pub name: &'static str,
    /// The objects that have it.
    pub on: &'static str,
    /// Who may write it.
    pub writer: Writer,
    /// Its effect or its content.
    pub meaning: &'static str,
}

/// Declares a constant for each key, and a list for each group of keys.
macro_rules! keys {
    ($($(#[$doc:meta])* $group:ident {
        $($key:ident($name:literal, $on:literal, $writer:expr): $meaning:literal,)*
    })*) => {$(
        $(#[doc = concat!($on, ": ", $meaning, ".")] pub const $key: &str = $name;)*
        $(#[$doc])*
        pub const $group: &[Key] =
            &[$(Key { name: $name, on: $on, writer: $writer, meaning: $meaning }),*];
    )*};
}

keys! {
    /// The keys that users set.
    OF_USERS {
        RUN_ONCE("krake.dev/run-once", "Job", User(Text("`\"true\"`, `\"false\"`"))):
            "it [never runs again](jobs.md#when-its-application-moves), or runs at each new site",
        PRIORITY("krake.dev/priority", "Job, Application", User(Number)):
            "higher ones of a namespace [start first](../jobs.md#the-order-of-jobs); the default \
            is 0",
        PREEMPTIBLE("krake.dev/preemptible", "plain Job", User(Flag)):
            "it [may be stopped](../jobs.md#the-order-of-jobs), and waits again",
        WITH_NAMESPACE("krake.dev/with-namespace", "plain Job", User(Flag)):
            "it [runs at the site of its namespace](jobs.md#which-jobs-stay-with-their-namespace)",
        REQUIRE("krake.dev/require", "plain Job, Namespace",
            User(Text("constraints, with commas"))):
            "[that Job](jobs.md#constraints-of-one-job), or [all in the \
            namespace](../operate/customers.md#restrict-a-namespace-to-some-sites), runs only \
            where they hold",
        SPLIT("krake.dev/split", "plain Indexed Job", User(Flag)):
            "whether it [may run at several sites](jobs.md#arrays)",
        FINISH_WITHIN("krake.dev/finish-within", "Job, CronJob", User(Time)):
            "it [waits for the best hour](../jobs.md), and has to be finished in this time",
        DURATION("krake.dev/duration", "Job, CronJob", User(Time)):
            "it counts as running for this long",
        RESUMABLE("krake.dev/resumable", "Job", User(Flag)):
            "it continues from its checkpoints, so it [pauses in bad hours](../jobs.md#jobs-that-may-pause)",
        START_NOW("krake.dev/start-now", "Application, array",
            User(Text("`\"true\"`, or Jobs that `krakectl start` names"))):
            "they [stop waiting](../jobs.md#starting-a-job-now)",
        OFFER("krake.dev/offer", "Service", User(Text("`\"true\"`, `\"false\"`"))):
            "whether it is [offered](../networking.md#services-that-are-not-offered) at other \
            sites",
        OFFER_TO("krake.dev/offer-to", "Service", User(Text("namespaces, with commas"))):
            "their pods [may call it](../networking.md#call-another-namespace)",
        IGNORE_FIELDS("krake.dev/ignore-fields", "manifest", User(Text("fields, with commas"))):
            "they are [set once](lifecycle.md#changes-in-a-sites-cluster), and then left to the \
            cluster",
        KEEP_VOLUMES("krake.dev/keep-volumes", "Application", User(Mark)):
            "its volumes outlast its deletion",
        CONFIRMED_LOSS("krake.dev/confirmed-loss", "Application",
            User(Text("ids from `status.losses` or `status.standby.holds`, with commas"))):
            "accepts these losses of data",
        // A field of the pin would outlast the merge patch of an older client, and count for that
        // client's request.
        CONFIRMED_CAPTURE("krake.dev/confirmed-capture", "Application",
            User(Text("the standby's `capturedAt`, a space, and the pin's `requestedAt`"))):
            "that pin starts only from this capture",
        EXEMPT("krake.dev/catalog-exempt", "Namespace", User(Mark)):
            "it may exceed its [share of the catalog](access.md#shares-of-the-catalog)",
        SUSPENDED("krake.dev/suspended", "Namespace", User(Text("a reason, or `\"true\"`"))):
            "it is [suspended](../operate/customers.md#suspend-a-namespace)",
        DOMAINS("krake.dev/domains", "Namespace", User(Text("domains, with commas"))):
            "it may [publish their names](networking.md#proofs-of-host-names) without a proof",
        OPTIONAL("krake.dev/optional", "CRD, or one of its objects", User(Mark)):
            "sites without the kind [leave it out](plain-objects.md#optional-kinds)",
        COMPATIBLE("krake.dev/compatible", "CRD", User(Mark)):
            "it [can change](plain-objects.md#changing-or-deleting-a-crd) while it has objects",
        STAY("krake.dev/stay", "object in a site's cluster, as a label", User(Mark)):
            "an [adoption](../operate/adopting.md) leaves it with the site",
    }
    /// The keys that Krake sets in the federation.
    IN_FEDERATION {
        CREATED_BY("krake.dev/created-by", "Application", Krake(Annotation)):
            "the user that created it",
        CHANGED_BY("krake.dev/changed-by", "Application", Krake(Annotation)):
            "the user that last changed its spec",
        // Without the annotation, all its uses predate the restriction.
        EARLIER("krake.dev/earlier-uses", "Application", Krake(Annotation)):
            "its [restricted fields](site-policy.md#fields-that-affect-other-namespaces) that \
            every site admits",
        ENCRYPTED("krake.dev/encrypted", "Secret, machine", Krake(Field)):
            "that its values are shown [encrypted](../residency.md#while-no-holder-answers)",
        APP_LABEL("krake.dev/app", "pod, Job or claim of a site", Reserved(Label)):
            "its application",
        SITE_LABEL("krake.dev/site", "pod, Job or claim of a site; ledger", Reserved(Label)):
            "its site",
        ORIGIN("krake.dev/origin", "pod, Job or claim of a site", Krake(Annotation)):
            "where it is in the site's cluster",
        // Such an object keeps no copy from being admitted or ready, because no copy that runs
        // has it.
        REFUSED("krake.dev/refused", "plain object", Reserved(Annotation)):
            "why its sites refuse it",
        // It is a JSON object, whose keys are fields of the spec, and `nodePorts`.
        ASSIGNED("krake.dev/assigned", "plain object", Krake(Annotation)):
            "the fields that show a site's values; stored, but not shown",
        PLACED("krake.dev/placed", "plain Job", Reserved(Annotation)):
            "whether it stays with its namespace; stored, but not shown. At a site, it marks a Pod \
            that counts as a Job",
        SITE("krake.dev/site", "plain Job", Reserved(Annotation)):
            "the site that runs it, or has run it; stored, but not shown",
        SITES("krake.dev/sites", "plain Job", Krake(Annotation)):
            "all sites that keep pods of it, with commas; shown only for a split array",
        RUN_TIME("krake.dev/run-time", "plain Job with `activeDeadlineSeconds`", Krake(Annotation)):
            "the milliseconds of its earlier attempts, and the start of this one; stored, but not \
            shown",
        ARRAY("krake.dev/array", "plain Indexed Job", Krake(Annotation)):
            "what its ended parts have done, as JSON; stored, but not shown",
        // A list has such a Job only if it selects by this label.
        PART("krake.dev/part", "plain Job, and its pods", Krake(LabelAndAnnotation)):
            "it is a part of an array: its identity; its indexes",
        // If a Job has failed, its name follows.
        SUMMARY("krake.dev/jobs", "the Application `objects`", Krake(Annotation)):
            "the state of the Jobs that are placed by themselves",
        // A list has these objects only if it selects by this label, or by a field.
        JOB_LABEL("krake.dev/job", "Application, Placement", Krake(Label)):
            "it [runs one plain Job](jobs.md#the-application-of-a-job)",
        ANNOUNCED("krake.dev/announced", "Volume", Krake(Annotation)):
            "when the site announced its end",
        FORCED("krake.dev/forced", "Site", Krake(Annotation)):
            "it leaves without waiting for its applications",
        STOPPED_BOOT("krake.dev/stopped-boot", "Node", Krake(Annotation)):
            "the run of the node that announced a restart",
        // With it, the provider's configuration can be written later than the metric.
        PROVIDER("krake.dev/provider", "Metric", Krake(Annotation)):
            "its provider in the [Python Krake](../python-krake.md#metrics)",
        PROVIDER_METRIC("krake.dev/provider-metric", "Metric", Krake(Annotation)):
            "its name at that provider",
        FINALIZER("krake.dev/copies", "Application, plain object", Krake(Finalizer)):
            "stays until the sites have removed it",
        MEMBER_FINALIZER("krake.dev/member", "Site", Krake(Finalizer)):
            "stays until its node has left",
        VOLUME_FINALIZER("krake.dev/volume", "Volume", Krake(Finalizer)):
            "stays until its site has deleted the data",
    }
    /// The keys that Krake sets in a site's cluster.
    AT_SITES {
        UID_LABEL("krake.dev/app-uid", "every applied object", Reserved(Label)):
            "the application's UID",
        APP_ANNOTATION("krake.dev/app", "applied objects", Reserved(Annotation)):
            "the application's name",
        NAMESPACE_LABEL("krake.dev/namespace", "Namespace", Reserved(Label)):
            "its name in the federation",
        SNAPSHOTS("krake.dev/snapshots", "claim with a standby", Krake(Annotation)):
            "whether the snapshots of a class work for its volume",
        GUARD_PLACE("krake.dev/namespace", "the guard's Lease", Reserved(Annotation)):
            "the namespace of the guard's pod, if its image has the mover",
        ADOPTED("krake.dev/adopted", "[adopted](../operate/adopting.md) Namespace",
            Krake(Annotation)): "its Jobs and Helm releases at that time",
        EARLIER_LEVEL("krake.dev/earlier-pod-security", "Namespace", Krake(Annotation)):
            "its level before a label in the federation raised it",
        CLOSING_LABEL("krake.dev/closing", "NetworkPolicy", Krake(Label)):
            "the site [closes the namespace](site-policy.md#closed-namespaces) with it",
        EGRESS("krake.dev/egress", "NetworkPolicy in a closed namespace", Krake(Annotation)):
            "its rules for egress before the site narrowed them, as JSON",
        LEDGER_LABEL("krake.dev/ledger", "ledger", Reserved(Label)): "marks it",
        SEAL_LABEL("krake.dev/seal", "[mark of a seal](../trust.md#when-a-holder-loses-its-files)",
            Reserved(Label)): "the sealed namespace",
        // Several sites may share a cluster, and a site may join another federation.
        FEDERATION_LABEL("krake.dev/federation", "ledger", Reserved(Label)):
            "the federation that wrote it",
        EXCLUSIVE_LABEL("krake.dev/exclusive", "ledger, Lease", Reserved(Label)):
            "the guard watches it",
        // An object without a number of pods has a word instead.
        STOPPED("krake.dev/stopped", "stopped workload", Reserved(Annotation)):
            "its number of pods before its lease ended, or before a move stopped it",
        STEP("krake.dev/step", "workload with a held rollout", Krake(Annotation)):
            "how far the site is in [creating its pods](lifecycle.md#held-rollouts)",
        SCHEDULE("krake.dev/schedule", "CronJob", Krake(Annotation)):
            "how far it was [at its last site](lifecycle.md#cronjobs)",
        WAITING("krake.dev/waiting", "suspended Job", Reserved(Label)):
            "it waits for [a better hour](../jobs.md), or for its turn; `false` on a run of a CronJob \
            that has had its turn",
        STARTED("krake.dev/started", "Job that has waited for its hour", Reserved(Annotation)):
            "its window, its start and its expected saving",
        PREPARING("krake.dev/preparing", "suspended Job", Krake(Annotation)):
            "the node is giving it its [finished indexes](jobs.md#jobs-that-are-stopped)",
        ENDED_LABEL("krake.dev/ended", "Job", Reserved(Label)):
            "it is only [kept for its log](jobs.md#jobs-that-have-ended)",
        RUN_ANNOTATION("krake.dev/hook-run", "hook", Reserved(Annotation)):
            "the release and step that created it",
        SOURCE("krake.dev/source", "object changed for its site", Reserved(Annotation)):
            "the digest of the original manifest",
        OBJECT("krake.dev/object", "copy of a plain object", Reserved(Annotation)):
            "its UID in the federation",
        GENERATION("krake.dev/generation", "copy of a plain object", Reserved(Annotation)):
            "its generation in the federation",
        MIRROR_LABEL("krake.dev/mirror", "Service of another site", Reserved(Label)):
            "the digest of its content",
        NOWHERE("krake.dev/elsewhere", "selector of a Service that leads to the gateway",
            Reserved(Label)): "selects no pod",
        SELECTOR("krake.dev/selector", "Service that leads to the gateway", Reserved(Annotation)):
            "its own selector",
        KEPT_LABEL("krake.dev/kept", "kept claim", Reserved(Label)): "why it is kept",
        KEEPING_ANNOTATION("krake.dev/keeping", "kept claim", Reserved(Annotation)):
            "the record of the kept volume, as JSON",
        LEFT_OUT("krake.dev/priority-left-out", "workload", Reserved(Annotation)):
            "the [priorities](site-policy.md#priorities) that the site has left out",
        RETAINED("krake.dev/retained", "PersistentVolume", Krake(Annotation)):
            "it is retained for [another volume's \
            directory](../operate/transfers.md#two-volumes-have-one-directory)",
        ORIGIN_ANNOTATION("krake.dev/data-origin", "claim in use", Reserved(Annotation)):
            "its [origin](data.md#origins), as JSON",
        REUSED_ANNOTATION("krake.dev/reused", "claim that was kept", Reserved(Annotation)):
            "the application that took it, and its source",
        // A claim with this label is incomplete.
        TRANSFER("krake.dev/transfer",
            "mover, its NetworkPolicy, snapshot, clone, incomplete claim",
            Reserved(LabelAndAnnotation)): "the id of its transfer; its application",
        MOVER_LABEL("krake.dev/mover", "mover", Reserved(LabelAndAnnotation)):
            "digests of the workload that it stands for, and of its placement",
        RECEIVED("krake.dev/received", "copied claim", Reserved(Annotation)):
            "the transfer that has created it",
        ARRIVED("krake.dev/arrived", "received claim", Reserved(Annotation)):
            "when its transfer ended",
        CAPTURED("krake.dev/captured", "claim of a standby", Reserved(Annotation)):
            "its newest capture",
        MACHINE_LABEL("krake.dev/machine", "pod of a KubeVirt machine", Reserved(Label)):
            "the name of its manifest",
        BUILD("krake.dev/build",
            "objects of a KubeVirt machine, mover; workload that mounts claims",
            Reserved(Annotation)):
            "the digest of the fields that need a new one; that of its pod template, and why it \
            has no sidecar",
        CONTENT_ANNOTATION("krake.dev/content", "KubeVirt machine", Reserved(Annotation)):
            "the digest of its image and user data",
        UNCHECKED_ANNOTATION("krake.dev/unchecked", "KubeVirt machine", Reserved(Annotation)):
            "the port at which it has not answered yet",
        DATA_ANNOTATION("krake.dev/data-of", "kept disk and its machine", Reserved(Annotation)):
            "the machine, as `Kind/name`",
    }
}

/// Whether only Krake may write a label or an annotation.
pub fn is_reserved(name: &str) -> bool {
    let mut all = IN_FEDERATION.iter().chain(AT_SITES);
    name.starts_with("krake.dev/")
        && all.any(|key| key.name == name && matches!(key.writer, Reserved(_)))
}
