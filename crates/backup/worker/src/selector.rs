//! Kubernetes' label selectors, without the set operators.

use std::collections::BTreeMap;

/// Each requirement is a key, a value if it has one, and whether the two must match.
#[derive(Debug)]
pub(crate) struct Selector(Vec<(String, Option<String>, bool)>);

impl Selector {
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let requirement = |part: &str| {
            let (key, value, wanted) = match part.split_once('=') {
                Some((key, value)) if key.ends_with('!') => (&key[..key.len() - 1], Some(value), false),
                Some((key, value)) => (key, Some(value.strip_prefix('=').unwrap_or(value)), true),
                None => part.trim().strip_prefix('!').map_or((part, None, true), |key| (key, None, false)),
            };
            let (key, value) = (key.trim(), value.map(str::trim));
            let is_word = |word: &str| !word.contains(|c: char| c.is_whitespace() || "=!()".contains(c));
            (!key.is_empty() && is_word(key) && value.is_none_or(is_word))
                .then(|| (key.to_owned(), value.map(str::to_owned), wanted))
        };
        let all = text.split(',').filter(|_| !text.trim().is_empty()).map(requirement).collect::<Option<_>>();
        all.map(Self)
            .ok_or_else(|| "write the selector as key=value, key!=value, key or !key, separated by commas".to_owned())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn matches(&self, labels: &BTreeMap<String, String>) -> bool {
        let has = |key: &String, value: &Option<String>| {
            labels.get(key).is_some_and(|found| value.as_ref().is_none_or(|value| value == found))
        };
        self.0.iter().all(|(key, value, wanted)| has(key, value) == *wanted)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_requirement_must_hold() {
        let labels = [("app".to_owned(), "db".to_owned())].into();
        let matches = |text| Selector::parse(text).map(|selector| selector.matches(&labels)).ok();
        assert!(["", "app", "app=db", " app == db, tier!=x, !skip"].iter().all(|text| matches(text) == Some(true)));
        assert!(["!app", "app!=db", "app=db,tier", "app="].iter().all(|text| matches(text) == Some(false)));
        assert!(["app in (db)", "=db", "app,", "!app=db"].iter().all(|text| matches(text).is_none()));
    }
}
