//! The XML of the vSphere API as a tree. Children must be in the order of the WSDL.

use std::fmt::{self, Display};

const XSI: &str = "http://www.w3.org/2001/XMLSchema-instance";

/// A reference to a managed object.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Reference {
    pub(crate) kind: String,
    pub(crate) id: String,
}

impl Reference {
    pub(crate) fn new(kind: &str, id: &str) -> Self {
        Self {
            kind: kind.to_owned(),
            id: id.to_owned(),
        }
    }

    pub(crate) fn named(&self, name: &str) -> Element {
        Element {
            kind: Some(self.kind.clone()),
            ..leaf(name, &self.id)
        }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Element {
    pub(crate) name: String,
    /// The attribute `xsi:type`.
    pub(crate) class: Option<String>,
    /// The attribute `type` of a reference.
    kind: Option<String>,
    pub(crate) text: String,
    pub(crate) children: Vec<Element>,
}

pub(crate) fn leaf(name: &str, text: impl Display) -> Element {
    Element {
        name: name.to_owned(),
        text: text.to_string(),
        ..Element::default()
    }
}

pub(crate) fn node(name: &str, children: impl IntoIterator<Item = Element>) -> Element {
    Element {
        children: children.into_iter().collect(),
        ..leaf(name, "")
    }
}

impl Element {
    pub(crate) fn parse(text: &str) -> Result<Self, roxmltree::Error> {
        Ok(Self::of(roxmltree::Document::parse(text)?.root_element()))
    }

    fn of(from: roxmltree::Node<'_, '_>) -> Self {
        let attribute = |namespace| {
            let found = from
                .attributes()
                .find(|one| one.name() == "type" && one.namespace() == namespace);
            found.map(|one| one.value().to_owned())
        };
        let children: Vec<Self> = from
            .children()
            .filter(roxmltree::Node::is_element)
            .map(Self::of)
            .collect();
        Self {
            name: from.tag_name().name().to_owned(),
            class: attribute(Some(XSI)),
            kind: attribute(None),
            text: from
                .text()
                .filter(|_| children.is_empty())
                .unwrap_or_default()
                .to_owned(),
            children,
        }
    }

    pub(crate) fn of_class(self, class: &str) -> Self {
        Self {
            class: Some(class.to_owned()),
            ..self
        }
    }

    pub(crate) fn all<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a Self> {
        self.children.iter().filter(move |child| child.name == name)
    }

    pub(crate) fn child(&self, name: &str) -> Option<&Self> {
        self.children.iter().find(|child| child.name == name)
    }

    /// The text of a child. It is empty if the child is missing.
    pub(crate) fn text_of(&self, name: &str) -> &str {
        self.child(name).map_or("", |child| &child.text)
    }

    pub(crate) fn number(&self, name: &str) -> Option<u64> {
        self.text_of(name).parse().ok()
    }

    pub(crate) fn reference(&self, name: &str) -> Option<Reference> {
        let child = self.child(name)?;
        Some(Reference::new(child.kind.as_ref()?, &child.text))
    }

    /// Replaces the child of the same name, if there is one.
    pub(crate) fn replace(&mut self, new: Self) {
        if let Some(old) = self.children.iter_mut().find(|old| old.name == new.name) {
            *old = new;
        }
    }

    /// The SOAP envelope with this element as its body.
    pub(crate) fn envelope(&self) -> String {
        format!(
            r#"<?xml version="1.0" encoding="UTF-8"?><s:Envelope xmlns:s="http://schemas.xmlsoap.org/soap/envelope/" xmlns:xsd="http://www.w3.org/2001/XMLSchema" xmlns:xsi="{XSI}"><s:Body xmlns="urn:vim25">{self}</s:Body></s:Envelope>"#
        )
    }
}

fn escaped(text: &str) -> String {
    text.replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;")
        .replace('"', "&quot;")
}

impl Display for Element {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "<{}", self.name)?;
        for (name, value) in [("type", &self.kind), ("xsi:type", &self.class)] {
            if let Some(value) = value {
                write!(f, r#" {name}="{}""#, escaped(value))?;
            }
        }
        write!(f, ">{}", escaped(&self.text))?;
        self.children.iter().try_for_each(|child| child.fmt(f))?;
        write!(f, "</{}>", self.name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_element_survives_writing_and_reading() {
        let pool = Reference::new("ResourcePool", "resgroup-8");
        let call = node(
            "Call",
            [
                pool.named("_this").of_class("ManagedObjectReference"),
                leaf("password", "<a> & \"b\" ]]>"),
            ],
        );
        let read = Element::parse(&call.envelope()).unwrap();
        assert_eq!(read.child("Body").unwrap().children[0], call);
        assert_eq!(call.reference("_this"), Some(pool));
    }
}
