use krake_model::several::{Bundle, Variant};
use krake_model::{ApplicationSpec, Viewed as _};
use krake_workload::history::{History, Origin, overrides_digest};
use krake_workload::variant::{bundle_digest, render};

use super::*;

fn with_cipher<T>(keys: &Keys, work: impl FnOnce(Cipher<'_>) -> T) -> T {
    let known = Known {
        namespace: "shop".to_owned(),
        services: ["db".to_owned()].into(),
        ..Known::default()
    };
    work(Cipher {
        keys,
        application: "web",
        known: &known,
    })
}

fn application(mark: &str) -> Value {
    let secret = json!({"apiVersion": "v1", "kind": "Secret",
        "metadata": {"name": "a", "annotations": {"checksum/a": "open"}},
        "stringData": {"url": format!("pg://{mark}@db:5432"), "same": "MARK-same"}});
    let machine = json!({"apiVersion": "krake.dev/v1", "kind": "VirtualMachine",
        "metadata": {"name": "m"}, "spec": {"userData": mark}});
    let overrides = [("url", mark), ("same", "MARK-same")].map(
        |(key, value)| json!({"where": ["oslo"], "patch": {"kind": "Secret", "stringData": {key: value}}}),
    );
    let spec = json!({"overrides": overrides,
        "source": {"manifests": [secret, machine, {"kind": "ConfigMap", "data": {"a": "b"}}]}});
    json!({"kind": "Application", "spec": spec,
        "metadata": {"annotations": {LAST_APPLIED: spec.to_string(), "team": "blue"}}})
}

fn spec(application: &Value) -> ApplicationSpec {
    serde_json::from_value(application["spec"].clone()).unwrap()
}

fn bundle(application: &Value) -> Bundle {
    let spec = spec(application);
    Bundle {
        manifests: spec.source.manifests,
        overrides: spec.overrides,
        jobs_once: true,
    }
}

/// An Application, its history, and the bundle of its earlier revision.
fn records() -> Vec<Value> {
    let [old, new] = ["MARK-old", "MARK-new"].map(application);
    let mut history = History::begin(old.manifests(), Origin::default());
    history.push(&spec(&old), &spec(&new), Origin::default(), None);
    vec![new, json!(history), json!(bundle(&old))]
}

fn all_digests(records: &[Value]) -> Vec<String> {
    let history: History = serde_json::from_value(records[1].clone()).unwrap();
    let first = &history.revisions[0];
    let newest = bundle(&records[0]);
    vec![
        digest_of(&newest.manifests),
        overrides_digest(&newest.overrides),
        bundle_digest(&newest),
        digest_of(&history.manifests(first, &newest.manifests).unwrap()),
        overrides_digest(&first.overrides),
        bundle_digest(&serde_json::from_value(records[2].clone()).unwrap()),
    ]
}

fn converted(keys: &Keys, mut records: Vec<Value>) -> Vec<Value> {
    with_cipher(keys, |cipher| cipher.convert(&mut records)).unwrap();
    records
}

#[test]
fn converting_hides_every_value_and_changes_no_digest() {
    let (keys, before) = (Keys::new([1; 32]), records());
    let after = converted(&keys, before.clone());
    let text = json!(after).to_string();
    assert!(!text.contains("MARK"), "{text}");
    assert!(text.contains("blue") && text.contains(r#""checksum/a":"open""#));
    assert!(text.contains(r#""services":{"url":"db:1"}"#));
    assert!(after.iter().all(|record| readable(record).is_empty()));
    assert_eq!(all_digests(&after), all_digests(&before));
    assert_eq!(converted(&keys, after.clone()), after);
    let opened = after.into_iter().map(|record| keys.decrypt(record));
    assert_eq!(Vec::from_iter(opened.flatten()), before);
}

#[test]
fn a_site_gets_the_same_manifests_after_the_conversion() {
    let keys = Keys::new([1; 32]);
    for overrides in [vec![], vec![0], vec![1], vec![0, 1]] {
        let variant = Variant {
            overrides,
            ..Variant::default()
        };
        let rendered = |records: Vec<Value>| {
            let own = bundle(&records[0]);
            let mut manifests = render(&own.manifests, &own.overrides, &variant, "oslo");
            assert!(manifests.iter_mut().all(|part| keys.decrypt_part(part)));
            manifests
        };
        assert_eq!(rendered(converted(&keys, records())), rendered(records()));
    }
}

#[test]
fn a_write_keeps_the_stored_form_of_its_values_also_under_a_new_key() {
    let mut keys = Keys::new([1; 32]);
    let stored = converted(&keys, records());
    keys.push([2; 32]);
    let write = |object| with_cipher(&keys, |cipher| cipher.encrypt(object, &stored)).unwrap();
    assert_eq!(write(application("MARK-new"))["spec"], stored[0]["spec"]);
    assert_eq!(write(stored[0].clone())["spec"], stored[0]["spec"]);
    let earlier = application("MARK-old");
    assert_eq!(
        digest_of(write(earlier.clone()).manifests()),
        digest_of(earlier.manifests())
    );

    let other = application("MARK-other");
    let written = write(other.clone());
    let text = written["spec"]["source"].to_string();
    assert!(!written.to_string().contains("MARK") && !text.contains("digests"));
    assert_eq!(Keys::new([1; 32]).decrypt(written.clone()), None);
    assert_eq!(keys.decrypt(written), Some(other));
}

#[test]
fn a_plain_secret_keeps_the_digest_of_its_manifest() {
    let keys = Keys::new([1; 32]);
    let secret = json!({"apiVersion": "v1", "kind": "Secret", "data": {"a": "TUFSSw=="},
        "metadata": {"name": "a", "namespace": "shop", "uid": "1", "generation": 1}});
    let stored = converted(&keys, vec![secret.clone()]).remove(0);
    assert!(has_encrypted(&stored) && !stored.to_string().contains("TUFSSw"));
    assert_eq!(digest(&manifest_of(&stored)), digest(&manifest_of(&secret)));
    assert_eq!(keys.decrypt(stored), Some(secret));
}

#[test]
fn the_stored_form_stays() {
    let secret = json!({"kind": "Secret", "stringData": {"host": "db"}});
    let mut records = [json!({"manifests": [secret]})];
    with_cipher(&Keys::new([1; 32]), |cipher| cipher.convert(&mut records)).unwrap();
    assert_eq!(
        records[0].to_string(),
        concat!(
            r#"{"manifests":[{"kind":"Secret","krake.dev/encrypted":{"#,
            r#""digests":{"cb5b2bbb333c2e51":"46b0d9086ce750c3"},"key":"web","services":{"host":"db:1"}},"#,
            r#""stringData":{"host":"krake+sealed+v1+AAlpOJSyqaHQCItmdqxFIFGnr5ULWGsM2VD7b6awdXpG"}}]}"#
        )
    );
}
