//! Reads properties of managed objects, and follows tasks.

use std::time::Duration;

use krake_driver::Code;
use krake_model::backoff::Backoff;

use crate::soap::{Client, Fault, Result};
use crate::xml::{Element, Reference, leaf, node};

/// A managed object. Each child of `properties` is named by its path.
#[derive(Debug, Clone)]
pub(crate) struct Object {
    pub(crate) reference: Reference,
    pub(crate) properties: Element,
}

impl Object {
    /// Reads an `ObjectContent` with its `propSet`, or an `ObjectUpdate` with its `changeSet`.
    pub(crate) fn read(from: &Element, set: &str) -> Option<Self> {
        let properties = from.all(set).filter_map(|property| {
            let mut value = property.child("val")?.clone();
            property.text_of("name").clone_into(&mut value.name);
            Some(value)
        });
        Some(Self {
            reference: from.reference("obj")?,
            properties: node("", properties),
        })
    }
}

/// A `PropertySpec`.
pub(crate) fn wanted(kind: &str, paths: &[&str]) -> Element {
    let paths = paths.iter().map(|path| leaf("pathSet", path));
    node("propSet", [leaf("type", kind)].into_iter().chain(paths))
}

/// A `TraversalSpec`.
pub(crate) fn along(kind: &str, path: &str, next: Vec<Element>) -> Element {
    let own = [leaf("type", kind), leaf("path", path), leaf("skip", false)];
    node("selectSet", own.into_iter().chain(next)).of_class("TraversalSpec")
}

/// An `ObjectSpec`.
pub(crate) fn from(object: &Reference, next: Vec<Element>) -> Element {
    node(
        "objectSet",
        [object.named("obj"), leaf("skip", false)]
            .into_iter()
            .chain(next),
    )
}

impl Client {
    /// Reads all pages for a `PropertyFilterSpec`.
    pub(crate) async fn retrieve(&self, spec: Vec<Element>) -> Result<Vec<Object>> {
        let (collector, mut objects) = (self.manager("propertyCollector").await?, Vec::new());
        let arguments = vec![node("specSet", spec), node("options", [])];
        let mut answer = self
            .call("RetrievePropertiesEx", &collector, arguments)
            .await?;
        while let Some(page) = answer.child("returnval") {
            for object in page.all("objects") {
                // A property that cannot be read must not look unset, unless its object is gone.
                let faults = object
                    .all("missingSet")
                    .filter_map(|missing| missing.child("fault"));
                match faults
                    .map(|fault| Fault::localized("to read a property", fault))
                    .next()
                {
                    Some(fault) if fault.kind == "ManagedObjectNotFound" => {}
                    Some(fault) => return Err(fault),
                    None => objects.extend(Object::read(object, "propSet")),
                }
            }
            let Some(token) = page.child("token").filter(|token| !token.text.is_empty()) else {
                break;
            };
            answer = self
                .call(
                    "ContinueRetrievePropertiesEx",
                    &collector,
                    vec![token.clone()],
                )
                .await?;
        }
        Ok(objects)
    }

    /// Reads properties of one object.
    pub(crate) async fn get(&self, object: &Reference, paths: &[&str]) -> Result<Element> {
        let mut found = self
            .retrieve(vec![wanted(&object.kind, paths), from(object, vec![])])
            .await?;
        Ok(found
            .pop()
            .map(|object| object.properties)
            .unwrap_or_default())
    }

    /// Starts a task, and waits for its end.
    pub(crate) async fn run(
        &self,
        method: &str,
        this: &Reference,
        arguments: Vec<Element>,
    ) -> Result<()> {
        self.run_reporting(method, this, arguments, |_| ()).await
    }

    /// The same, and reports the percentage that is done whenever the task has one.
    pub(crate) async fn run_reporting(
        &self,
        method: &str,
        this: &Reference,
        arguments: Vec<Element>,
        report: impl Fn(u64),
    ) -> Result<()> {
        const PATHS: &[&str] = &["info.state", "info.error", "info.progress"];
        let task = self.create(method, this, arguments).await?;
        let mut backoff = Backoff::new(Duration::from_millis(25), Duration::from_secs(5));
        loop {
            tokio::time::sleep(backoff.next_pause()).await;
            let info = match self.get(&task, PATHS).await {
                // The task goes on while the vCenter cannot be reached.
                Err(fault) if fault.error.code == Code::Unreachable => continue,
                info => info?,
            };
            match (info.text_of("info.state"), info.child("info.error")) {
                (_, Some(error)) => return Err(Fault::localized(method, error)),
                ("success", _) => return Ok(()),
                ("", _) => {
                    return Err(Fault::new(
                        Code::Unreachable,
                        format!("the vCenter has lost the task {method}"),
                    ));
                }
                _ => info.number("info.progress").into_iter().for_each(&report),
            }
        }
    }
}
