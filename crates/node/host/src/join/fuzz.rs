//! Fuzz targets for what a joining host and the join endpoint read: their messages, and the token.

use std::task::{Context, Poll, Waker};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use cairn_fuzz::{Target, Verdict, rejected};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;
use sha2::{Digest, Sha256};

use super::Token;
use super::protocol::{self, FORMAT, JoinReply, JoinRequest};

/// Streams in memory are always ready.
fn finish<T>(future: impl Future<Output = T>) -> T {
    match std::pin::pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(result) => result,
        Poll::Pending => panic!("the stream is in memory"),
    }
}

fn read<T: DeserializeOwned>(mut stream: &[u8]) -> Result<T, String> {
    finish(protocol::read(&mut stream, "the message")).map_err(rejected)?.map_err(rejected)
}

fn round_trip<T: DeserializeOwned + Serialize>(stream: &[u8]) -> Verdict {
    let message = serde_json::to_vec(&read::<T>(stream)?).unwrap();
    assert_eq!(
        serde_json::from_slice::<T>(&message).map(|again| serde_json::to_vec(&again).unwrap()).unwrap(),
        message
    );
    Ok(())
}

#[test]
fn join_message() {
    let networks = json!({"pods": "10.244.0.0/16", "services": "10.96.0.0/16"});
    let seat = json!({"control_plane": false, "pods": "10.244.1.0/24", "networks": networks,
        "load_balancer_pool": null, "credentials": {"node.crt": "PEM"}});
    let welcome = json!({"members": [{"id": 1, "address": "127.0.0.1:7400"}], "authority": "PEM", "seat": seat});
    let keys = json!({"keys": {"node": [4, 1]}, "joined": false, "needs_enforced": true});
    let enrolment = json!({"trust": "node", "mode": "enforced", "certificates": {"node": "PEM"}, "roots": "PEM",
        "serial": 1, "signer": "id", "lifetime_s": 60});
    let host = json!({"node": "b", "address": "127.0.0.2"});
    let seeds = [
        json!({"format": FORMAT, "secret": [1, 2, 3], "newcomer": host}),
        json!({"format": FORMAT, "secret": [1], "newcomer": host, "enrolment": keys}),
        json!({"format": FORMAT, "welcome": {"members": [], "authority": "", "enrolment": enrolment}, "refused": ""}),
        json!({"format": FORMAT, "welcome": welcome, "refused": ""}),
        json!({"format": FORMAT, "welcome": null, "refused": "the token has expired"}),
    ];
    let target = Target::new("join_message", seeds.map(|seed| seed.to_string())).json();
    target.words(&["format", "control_plane", "::1", "/33"]).memory(128 << 10, 32).short_runs(2000).run(|input| {
        // Without a length in front, the first bytes of the input are taken for one.
        let framed = [&(input.len() as u32).to_le_bytes()[..], input].concat();
        round_trip::<JoinRequest>(input)
            .or_else(|_| round_trip::<JoinRequest>(&framed))
            .or_else(|_| round_trip::<JoinReply>(&framed))
    });
}

/// The input is tried as a token's text, and as its body, to which checksum and encoding are added.
#[test]
fn join_token() {
    let body = |address: &str| [&[7; 48][..], address.as_bytes()].concat();
    let spell =
        |body: &[u8]| format!("cairn-join-1-{}", URL_SAFE_NO_PAD.encode([body, &Sha256::digest(body)[..4]].concat()));
    let seeds = [body("127.0.0.1:7401"), body("[::1]:7401"), spell(&body("127.0.0.1:7401")).into_bytes()];
    Target::new("join_token", seeds).short_runs(3000).run(|input| {
        let parse = |text: &str| text.parse::<Token>().map_err(rejected);
        let token = cairn_fuzz::text(input).and_then(parse).or_else(|_| parse(&spell(input)))?;
        assert_eq!(token.to_string().parse(), Ok(token));
        Ok(())
    });
}
