//! Fuzz target for the keeper's packets, in both directions.

use cairn_fuzz::{Target, rejected};

use super::Kept;
use super::packet::{Reply, Request};

#[test]
fn keeper() {
    let kept = |name: &str| Kept { name: name.into(), metadata: vec![1, 2, 3] };
    let longest = Kept { name: "n".repeat(super::MAX_NAME), metadata: vec![0; super::MAX_METADATA] };
    let requests = [Request::Put(longest), Request::Fetch("b".into()), Request::Release("c".into()), Request::List];
    let replies = [Reply::Done, Reply::Entry(kept("a")), Reply::Entries(vec![kept("a"), kept("b")]), Reply::Full];
    let seeds = requests.iter().map(Request::encode).chain(replies.iter().map(Reply::encode)).map(Result::unwrap);
    Target::new("keeper", seeds).short_runs(20_000).run(|input| {
        // An entry that is accepted but cannot be encoded would make every later list fail.
        let request = Request::decode(input).map(|request| assert_eq!(request.encode().unwrap(), input));
        let reply = Reply::decode(input).map(|reply| assert_eq!(reply.encode().unwrap(), input));
        request.or(reply).map_err(rejected)
    });
}
