//! A sealed namespace against a member that runs a changed program, and against the administrator.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::time::Duration;

use http::Method;
use krake_model::Timestamp;
use krake_seal::seal::{Draft, Seal, Token};
use krake_seal::signed::Signer;
use krake_tests::apps::{add_manifest, app, ctl, ctl_with, node, serving_at};
use krake_tests::sealed::{Rogue, User, files_with, holders, reports};
use krake_tests::{Site, Testnet, refused, succeeded, wait_for};
use serde_json::{Value, json};

const SOON: Duration = Duration::from_secs(90);
const MARKER: &str = "marker-5c1d9e7f3a2b4c6d8e0f";
const APP: &str = "applications/shop/db";
const ASSIGN: &str = "assign/shop/db";

struct World<'a> {
    net: &'a Testnet,
    user: User,
    /// It is at `dresden`.
    rogue: Rogue,
    first: &'a Site,
    second: &'a Site,
}

fn key_of(name: &str) -> Value {
    json!({"namespace": "shop", "name": name})
}

fn secret(name: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "stringData": {"password": MARKER}})
}

fn with_claims(name: &str, claims: &[&str]) -> Value {
    let mut db = serving_at(app(name, "100m", "carbon"), "stockholm");
    db["metadata"]["namespace"] = "shop".into();
    add_manifest(&mut db, secret(name));
    let spec =
        json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    for name in claims {
        let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name}, "spec": spec});
        add_manifest(&mut db, claim);
    }
    db
}

fn database() -> Value {
    with_claims("db", &["db"])
}

impl World<'_> {
    fn apply(&self, object: &Value) -> String {
        self.user.file("app.json", object.to_string());
        succeeded(&self.user.ctl("-n shop apply -f app.json --wait"))
    }

    fn an_object_goes_with_its_owner_and_not_with_a_forged_record(&self) {
        let path = |name: &str| format!("/api/v1/namespaces/shop/secrets/{name}");
        let create = |object: Value| -> Value {
            let answer = self.user.request(Method::POST, &path(""), Some(&object));
            succeeded(&answer);
            serde_json::from_slice(&answer.stdout).unwrap()
        };
        let owned = |name: &str, owner: &Value| {
            let (mut object, own) = (secret(name), &owner["metadata"]);
            object["metadata"]["ownerReferences"] = json!([{"apiVersion": "v1", "kind": "Secret", "name": own["name"], "uid": own["uid"]}]);
            create(object)
        };
        let exists = |name| {
            self.user
                .request(Method::GET, &path(name), None)
                .status
                .success()
        };
        let [lasting, going, leaving] =
            ["lasting", "going", "leaving"].map(|name| create(secret(name)));
        owned("safe", &lasting);
        owned("grandchild", &owned("child", &going));
        owned("orphan", &leaving);
        let forged = format!(
            "removed/shop/{}",
            lasting["metadata"]["uid"].as_str().unwrap()
        );
        self.rogue.write(&key_of("objects"), &forged, &json!({}));
        for name in ["going", "leaving?propagationPolicy=Orphan"] {
            succeeded(&self.user.request(Method::DELETE, &path(name), None));
        }
        wait_for("the dependents have gone", SOON, || {
            (!["child", "grandchild", "leaving"].into_iter().any(exists)).then_some(())
        });
        let orphan = succeeded(&self.user.request(Method::GET, &path("orphan"), None));
        assert!(
            exists("safe") && !orphan.contains("\"ownerReferences"),
            "{orphan}"
        );
        for name in ["lasting", "orphan"] {
            succeeded(&self.user.request(Method::DELETE, &path(name), None));
        }
        wait_for("the last one has gone", SOON, || {
            (!exists("safe")).then_some(())
        });
    }

    fn target(&self, site: &str) -> Value {
        let id = holders(self.net, &[site]);
        json!({"node": id.split_once('=').unwrap().1, "site": site, "backend": "default"})
    }

    fn at_first(&self, plural: &str, name: &str) -> Option<Value> {
        self.first.cluster_get(&[plural, name, "-n", "shop"])
    }

    /// Makes the changed member the leader of all groups. After a while, it hands two of them on.
    fn as_leader(&self) -> &Self {
        for group in ["meta", "0", "1"] {
            wait_for("dresden leads", SOON, || {
                let moved = ctl(self.net, &format!("consensus transfer {group} dresden"));
                moved.status.success().then_some(())
            });
        }
        self
    }

    /// Writes an assignment until a holder reports it, because the owner soon corrects it.
    fn insists_on(&self, forged: &Value, site: &Site, report: &str) {
        let key = format!("assign/shop/{}", forged["app"]["name"].as_str().unwrap());
        wait_for(&format!("{} reports `{report}`", site.name), SOON, || {
            self.rogue.write(&forged["app"], &key, forged);
            let log = std::fs::read_to_string(&site.log).unwrap();
            log.contains(report).then_some(())
        });
    }

    fn only_holders_read_secrets(&self) {
        self.apply(&database());
        let before = self.rogue.read(APP)["metadata"]["generation"].take();
        assert!(self.apply(&database()).contains("unchanged"));
        assert_eq!(self.rogue.read(APP)["metadata"]["generation"], before);
        let running = self.at_first("secrets", "db").unwrap();
        assert_eq!(
            running["data"]["password"],
            "bWFya2VyLTVjMWQ5ZTdmM2EyYjRjNmQ4ZTBm"
        );
        let policies = "/apis/networking.k8s.io/v1/namespaces/shop/networkpolicies/krake-seal-db";
        assert!(self.first.cluster_raw(policies).status.success());
        assert!(succeeded(&self.user.ctl("-n shop get app db -o yaml")).contains(MARKER));
        for site in self.net.sites() {
            refused(&site.raw("/api/v1/namespaces/shop/secrets/db"), &["sealed"]);
        }
        refused(&ctl_with(self.net, "apply", &database()), &["sealed"]);
        refused(&self.user.ctl("apply -f app.json"), &["nothing was sent"]);
    }

    fn nothing_runs_that_no_user_has_written(&self) {
        let mut forged = self.rogue.read(APP);
        let pods = &mut forged["spec"]["source"]["manifests"][0]["spec"]["template"];
        pods["spec"]["containers"][0]["image"] = "theirs".into();
        forged["metadata"]["generation"] = 7.into();
        self.rogue.write(&key_of("db"), APP, &forged);
        reports(self.first, "a version of db that no user has signed");
        assert!(
            !self
                .at_first("deployments", "db")
                .unwrap()
                .to_string()
                .contains("theirs")
        );
        refused(
            &ctl(self.net, "doctor"),
            &["has refused in the sealed namespace shop"],
        );
        self.apply(&database());

        let (mut theirs, app) = (
            self.rogue.read(ASSIGN),
            json!({"namespace": "used", "name": "db"}),
        );
        self.rogue.write(&app, "assign/used/db", &theirs);
        theirs["app"] = app.clone();
        self.rogue.write(&app, "assign/used/other", &theirs);
        reports(self.first, "an assignment of used/db");
        for key in ["assign/used/db", "assign/used/other"] {
            self.rogue.write(&app, key, &Value::Null);
        }
    }

    fn no_part_of_a_whole_runs(&self) {
        let create = |name: &str| {
            succeeded(&self.user.request(
                Method::POST,
                "/api/v1/namespaces/shop/secrets",
                Some(&secret(name)),
            ))
        };
        let has = |name: &str| {
            let mut sites = [self.first, self.second].into_iter();
            sites.any(|site| site.cluster_get(&["secrets", name, "-n", "shop"]).is_some())
        };
        let web = app("web", "100m", "carbon")["spec"]["source"]["manifests"][0].take();
        succeeded(&self.user.request(
            Method::POST,
            "/apis/apps/v1/namespaces/shop/deployments",
            Some(&web),
        ));
        create("one");
        wait_for("a plain object runs", SOON, || has("one").then_some(()));
        let (objects, key) = (key_of("objects"), "objects/core/secrets/shop/one");
        let earlier = self.rogue.read("wholes/shop/objects");
        self.rogue.write(&objects, key, &Value::Null);
        create("two");
        reports(self.second, "secrets/one");
        assert!(has("one") && !has("two"));
        self.rogue.write(&objects, "wholes/shop/objects", &earlier);
        wait_for("the newest whole is back", SOON, || {
            (self.rogue.read("wholes/shop/objects") != earlier).then_some(())
        });
        create("one");
        wait_for("the whole runs", SOON, || has("two").then_some(()));
    }

    fn an_assigned_address_breaks_no_tag(&self) {
        let (all, user) = ("/api/v1/namespaces/shop/services", &self.user);
        let service = json!({"metadata": {"name": "web"}, "spec": {"selector": {"app": "web"}, "ports": [{"port": 80}]}});
        succeeded(&user.request(Method::POST, all, Some(&service)));
        let listed = || {
            let list: Value =
                serde_json::from_slice(&user.request(Method::GET, all, None).stdout).ok()?;
            let mut items = list["items"].as_array()?.iter();
            items
                .find(|one| {
                    one["metadata"]["name"] == "web" && one["spec"]["clusterIP"].is_string()
                })
                .cloned()
        };
        let mut shown = wait_for("the Service is listed with its address", SOON, listed);
        assert_eq!(shown["metadata"].get("annotations"), None);
        shown["metadata"]["labels"] = json!({"version": "second"});
        shown["metadata"]["resourceVersion"].take();
        succeeded(&user.request(Method::PUT, &format!("{all}/web"), Some(&shown)));
        assert_eq!(listed().unwrap()["metadata"]["labels"]["version"], "second");
        let stored = self.rogue.read("objects/core/services/shop/web");
        assert!(stored["metadata"]["annotations"]["krake.dev/assigned"].is_string());
    }

    fn no_member_acts_as_a_user_or_a_holder(&self) {
        let (seal, node) = (
            self.rogue.read("seals/shop"),
            self.target("stockholm")["node"].take(),
        );
        self.rogue.write(&Value::Null, "seals/shop", &Value::Null);
        refused(
            &self.first.raw("/api/v1/namespaces/shop/secrets/db"),
            &["sealed"],
        );
        wait_for("the seal is back", SOON, || {
            (self.rogue.read("seals/shop") == seal).then_some(())
        });
        let mut forged = seal.clone();
        forged["body"] = seal["body"]
            .as_str()
            .unwrap()
            .replace("paris", "dresden")
            .into();
        self.rogue.write(&Value::Null, "seals/shop", &forged);
        wait_for("the seal is back", SOON, || {
            (self.rogue.read("seals/shop") == seal).then_some(())
        });
        refused(
            &ctl(self.net, "doctor"),
            &["the catalog's record of the seal"],
        );

        for (name, part) in [("admin", "log"), ("krake:sealed:shop:admin", "exec")] {
            let principal = json!({"name": name, "groups": ["admin"], "unlimited": true});
            let path = format!("/pods/default/shop/db-0/{part}");
            let answer = self.rogue.does(&json!({"enter": [node, principal, path]}));
            assert!(answer.to_string().contains("is sealed"), "{answer}");
            reports(self.first, &format!("pods/{part}"));
        }
        let answer = self
            .rogue
            .does(&json!({"ask": [node, {"handOver": [key_of("db"), "any"]}]}));
        assert!(answer.to_string().contains("no holder"), "{answer}");
        reports(self.first, "a question of node");
    }

    fn only_signed_gateways_carry_calls(&self) {
        let trusted = |wanted: &[&str]| {
            wait_for(
                &format!("the gateways of {wanted:?} are trusted"),
                SOON,
                || {
                    let routes = self.first.raw("/v1/gateways").stdout;
                    let routes: Value = serde_json::from_slice(&routes).ok()?;
                    let all = routes["own"][0]["sealed"]["shop"].as_object()?;
                    all.keys().eq(wanted).then_some(())
                },
            );
        };
        trusted(&["paris", "stockholm"]);
        let key = |site| {
            format!(
                "gateways/{}/default",
                self.target(site)["node"].as_str().unwrap()
            )
        };
        let (mut forged, mut own) = (
            self.rogue.read(&key("paris")),
            self.rogue.read(&key("dresden")),
        );
        forged["announcement"]["key"] = own["announcement"]["key"].clone();
        own["announcement"] = forged["announcement"].clone();
        // Otherwise that node would write its record again.
        self.net.run(&["chaos", "kill", "paris", "--node-only"]);
        self.rogue.write(&Value::Null, &key("dresden"), &own);
        self.rogue.write(&Value::Null, &key("paris"), &forged);
        trusted(&["stockholm"]);
        reports(self.first, "the gateway paris");
        self.net.run(&["chaos", "restart", "paris"]);
        trusted(&["paris", "stockholm"]);
    }

    fn no_data_is_replaced_or_deleted(&self) {
        let claim =
            self.at_first("persistentvolumeclaims", "db").unwrap()["metadata"]["uid"].take();
        let mut forged = self.rogue.read(ASSIGN);
        let (from, to) = (self.target("dresden"), self.target("paris"));
        forged["transfers"] = json!([{"id": "theirs", "from": from, "to": to, "stage": "Standby"}]);
        self.insists_on(&forged, self.second, "a transfer of db: dresden");
        forged["transfers"] = json!([]);
        forged["copies"][0]["target"] = to.clone();
        forged["legacy"]["dataAt"] = to;
        self.rogue.write(&key_of("db"), ASSIGN, &forged);
        reports(self.second, "a start of db: stockholm has its data");
        assert_eq!(
            self.second
                .cluster_get(&["persistentvolumeclaims", "db", "-n", "shop"]),
            None
        );

        succeeded(&ctl(self.net, "-n shop delete app db --yes"));
        let (key, mut volume) = wait_for("the volume is kept", SOON, || {
            let all = self.rogue.does(&json!({"list": "volumes/shop/"}));
            let mut all = all.as_object()?.clone().into_iter();
            all.find(|(_, one)| one["spec"].to_string().contains("\"db\""))
        });
        assert!(
            volume["spec"].to_string().contains("since") && !volume.to_string().contains("until")
        );
        volume["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z".into();
        self.rogue.write(&key_of("db"), &key, &volume);
        reports(self.first, "the deletion of the volume");
        assert_eq!(
            self.at_first("persistentvolumeclaims", "db").unwrap()["metadata"]["uid"],
            claim
        );
        let name = volume["metadata"]["name"].as_str().unwrap();
        succeeded(
            &self
                .user
                .ctl(&format!("-n shop delete volume {name} --yes")),
        );
        wait_for("its user's word deletes it", SOON, || {
            self.at_first("persistentvolumeclaims", "db")
                .is_none()
                .then_some(())
        });
    }

    fn no_transfer_leaves_a_claim_behind(&self) {
        self.apply(&with_claims("store", &["rows"]));
        self.apply(&with_claims("store", &["rows", "blobs"]));
        let revisions = self.rogue.read("revisions/shop/store")["revisions"].take();
        let mut forged = self.rogue.read("assign/shop/store");
        forged["legacy"]["fallback"] =
            json!({"revision": revisions[0]["digest"], "insteadOf": revisions[1]["digest"]});
        let (from, to) = (self.target("stockholm"), self.target("paris"));
        forged["transfers"] = json!([{"id": "theirs", "from": from, "to": to, "stage": "Standby"}]);
        self.insists_on(&forged, self.first, "lacks a claim of the newest one");
        (forged["legacy"]["fallback"], forged["transfers"]) = (Value::Null, json!([]));
        (self.rogue).write(&forged["app"], "assign/shop/store", &forged);
    }

    /// While the keeper is down, its user abandons one application's data, and it loses its note
    /// about another one, and its mark.
    fn a_keeper_that_returns_starts_on_no_old_or_empty_volumes(&self) {
        let earlier = self.rogue.read("assign/shop/store");
        self.net.run(&["chaos", "kill", "stockholm", "--node-only"]);
        std::fs::remove_file(self.first.data_dir.join("seals/shop/apps/db.json")).unwrap();
        (self.first).delete_in_cluster("/api/v1/namespaces/shop/configmaps/krake-seal-stockholm");
        wait_for("it starts anew", SOON, || {
            let line = "-n shop move store --to paris --abandon-data --yes --wait";
            self.user.ctl(line).status.success().then_some(())
        });
        self.net.run(&["chaos", "restart", "stockholm"]);
        wait_for("the earlier copy is gone", SOON, || {
            (self.at_first("deployments", "store").is_none()).then_some(())
        });
        self.insists_on(&earlier, self.first, "a start of store: paris has its data");

        let mut changed = database();
        add_manifest(&mut changed, secret("more"));
        self.user.file("app.json", changed.to_string());
        succeeded(&self.user.ctl("-n shop apply -f app.json"));
        reports(self.first, "a start of db: stockholm has its data");
    }

    fn the_word_for_a_deleted_application_deletes_no_later_one(&self) {
        let (key, earlier) = ("applications/shop/store", with_claims("store", &["rows"]));
        let deleted = self.rogue.read(key);
        succeeded(&self.user.ctl("-n shop delete app store --yes"));
        wait_for("it is gone", SOON, || {
            self.rogue.read(key).is_null().then_some(())
        });
        self.rogue.write(&key_of("store"), key, &deleted);
        self.user.file("app.json", earlier.to_string());
        succeeded(&self.user.ctl("-n shop apply -f app.json"));
        let uid = self.rogue.read(key)["metadata"]["uid"].take();
        assert!(uid.is_string() && uid != deleted["metadata"]["uid"]);
        succeeded(&self.user.ctl("-n shop delete app store --yes"));
    }

    fn no_member_brings_a_seal_that_a_user_could_not(&self) {
        // A holder has signed this version, as a removed one can.
        let (path, seal) = ("/v1/seals/shop", self.rogue.read("seals/shop"));
        let read = Seal::read(serde_json::from_value(seal.clone()).unwrap()).unwrap();
        assert!(read.has(&read.signed().signer));
        let brought = self.second.request(Method::POST, path, Some(&seal));
        refused(&brought, &["no valid seal"]);

        let (recovery, node) = (Signer::new(&[1; 32]), self.target("paris")["node"].take());
        let mut draft = Draft::first(&recovery, "used", [2; 32]);
        let holders = serde_json::from_value(json!({"paris": node})).unwrap();
        draft.set_holders(holders, [3; 32]).unwrap();
        let (name, role) = ("eve".to_owned(), "admin".to_owned());
        let expires_at = Timestamp::from_millis(1);
        (draft.tokens()).insert(
            "hash".to_owned(),
            Token {
                name,
                role,
                expires_at,
            },
        );
        let seal = draft.sign(Timestamp::from_millis(0)).unwrap();
        let answer = (self.rogue).does(&json!({"ask": [node, {"offer": seal.signed()}]}));
        assert!(
            answer.to_string().contains("only an empty namespace"),
            "{answer}"
        );
    }

    fn ids_are_confirmed_on_a_terminal(&self) {
        let user = User::at(node(self.net));
        for (answer, result) in [("n\n", "nothing was changed"), ("y\n", "krake-recovery-")] {
            assert_eq!(self.rogue.read("seals/other"), Value::Null);
            let mut terminal = user.on_terminal("seal other --to paris");
            terminal.wait_for(&[&holders(self.net, &["paris"]), "[y/N]"]);
            terminal.press(answer);
            terminal.wait_for(&[result]);
        }
        assert_ne!(self.rogue.read("seals/other"), Value::Null);
    }

    fn a_plan_confirms_no_guess(&self, viewer: &User) {
        let mut vault = app("vault", "10m", "carbon");
        vault["metadata"]["namespace"] = "shop".into();
        add_manifest(&mut vault, secret("vault"));
        self.apply(&vault);
        for guess in [MARKER, "wrong"] {
            viewer.file("guess.json", vault.to_string().replace(MARKER, guess));
            let plan = succeeded(&viewer.ctl("plan -f guess.json -o json"));
            let is_an_update = plan.contains("newest revision has not been ready yet");
            assert!(is_an_update, "{plan}");
        }
        succeeded(&self.user.ctl("-n shop delete app vault --wait"));
    }

    fn tokens_have_roles_and_end(&self) {
        let (other, url) = (User::at(node(self.net)), node(self.net).api_address());
        let token = self.user.save("seal shop --token anna --role view", "anna");
        let with_token =
            |line: &str| other.ctl(&format!("{line} --token-file {}", token.display()));
        refused(&with_token("get apps"), &["only to the holders"]);
        assert!(
            succeeded(&with_token(&format!("login {url}"))).contains("view in the namespace shop")
        );
        succeeded(&other.ctl("get apps"));
        refused(
            &self.user.ctl("user grant bob --role view -n shop"),
            &["seal shop --token bob --role view"],
        );
        self.a_plan_confirms_no_guess(&other);
        other.kubeconfig("shop");
        refused(
            &other.request(Method::GET, "/api/v1/namespaces/shop/secrets/one", None),
            &["forbidden"],
        );
        refused(
            &other.ctl("seal shop --token eve --role admin"),
            &["cannot"],
        );
        succeeded(&self.user.ctl("seal shop --revoke anna"));
        refused(&other.ctl("get apps"), &["revoked"]);
    }

    fn holders_change_and_the_recovery_key_replaces_them(&self) {
        let reads = |user: &User| {
            user.kubeconfig("shop");
            let secret =
                succeeded(&user.request(Method::GET, "/api/v1/namespaces/shop/secrets/two", None));
            assert!(
                secret.contains("bWFya2VyLTVjMWQ5ZTdmM2EyYjRjNmQ4ZTBm"),
                "{secret}"
            );
        };
        succeeded(&self.user.ctl("seal shop --to paris --force"));
        // The kubeconfig still has the earlier token.
        refused(
            &self
                .user
                .request(Method::GET, "/api/v1/namespaces/shop/secrets/two", None),
            &["token"],
        );
        reads(&self.user);
        self.net.run(&["chaos", "kill", "paris", "--node-only"]);
        let line = format!(
            "seal shop --to {} --recover",
            holders(self.net, &["dresden"])
        );
        refused(
            &self.user.ctl(&format!("{line} anna")),
            &["no whole recovery key"],
        );
        wait_for("the namespace is recovered", SOON, || {
            self.user
                .ctl(&format!("{line} recovery"))
                .status
                .success()
                .then_some(())
        });
        reads(&self.user);
    }
}

#[test]
fn a_sealed_namespace_trusts_only_its_holders() {
    let net = &Testnet::up(&["--sites=3", "--shards=2", "--gateways"]);
    let world = World {
        net,
        user: User::at(node(net)),
        rogue: Rogue::at(net, "dresden"),
        first: net.site("stockholm"),
        second: net.site("paris"),
    };
    let (user, to) = (&world.user, holders(net, &["stockholm", "paris"]));
    let mut used = app("web", "100m", "carbon");
    used["metadata"]["namespace"] = "used".into();
    succeeded(&node(net).apply(&used));
    refused(
        &user.ctl(&format!("seal used --to {to}")),
        &["only an empty namespace"],
    );
    refused(&user.ctl("seal shop --to paris"), &["krake-node id"]);
    refused(
        &user.ctl(&format!(
            "seal shop --to {}",
            to.replace("paris", "dresden")
        )),
        &["the federation has the node"],
    );
    user.save(&format!("seal shop --to {to}"), "recovery");
    user.kubeconfig("shop");

    world.only_holders_read_secrets();
    world.an_object_goes_with_its_owner_and_not_with_a_forged_record();
    world.as_leader().nothing_runs_that_no_user_has_written();
    world.as_leader().no_part_of_a_whole_runs();
    world.an_assigned_address_breaks_no_tag();
    world.as_leader().no_member_acts_as_a_user_or_a_holder();
    world.as_leader().only_signed_gateways_carry_calls();
    world.as_leader().no_transfer_leaves_a_claim_behind();
    world.a_keeper_that_returns_starts_on_no_old_or_empty_volumes();
    world.the_word_for_a_deleted_application_deletes_no_later_one();
    world.as_leader().no_data_is_replaced_or_deleted();
    world.tokens_have_roles_and_end();
    world.no_member_brings_a_seal_that_a_user_could_not();
    world.ids_are_confirmed_on_a_terminal();
    assert_eq!(files_with(node(net), MARKER), "");
    assert_ne!(files_with(world.first, MARKER), "");
    world.holders_change_and_the_recovery_key_replaces_them();
}
