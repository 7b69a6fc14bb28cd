//! The uploads that run beside a load, and their handler.

use actix::Message;
use actix_memberlist::peer_messages::Upload;
use actix_memberlist::{AskError, Cluster, Peer, PeerMessage, handler_fn};
use bytes::Bytes;
use futures_util::{TryStreamExt, stream};
use memberlist_tests::campaign::Part;
use memberlist_tests::secs;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::plan::Step;

/// The sizes of a body's first chunk. They lie around an encrypted record, and around a piece of an upload.
const FIRST_CHUNK_SIZES: [usize; 7] = [200_000, 65_537, 65_536, 65_535, 16_385, 16_384, 16_383];

/// The size of a body's last chunk, and of the response.
const SHORT_SIZE: usize = 3;

/// The response is an error if the body differs from its expected contents.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Result<Bytes, String>")]
struct File {
    number: usize,
    size: usize,
}

/// Serves one upload at a time, so that the last of 40 uploads waits for over a minute.
pub fn serve_uploads(node: &Cluster) {
    let handler = handler_fn(async |upload: Upload<File>| {
        sleep(secs(2)).await;
        let chunks: Vec<_> = upload.body.try_collect().await.map_err(|error| error.to_string())?;

        let File { number, size } = upload.head;
        Part::Upload.check(number, size, &chunks.concat())?;
        Ok(Part::Response.contents(number, SHORT_SIZE))
    });
    node.serve_upload(handler).expect("the node should be running").detach();
}

pub async fn upload(peer: &Peer, number: usize, step: &Step) -> Result<(), AskError> {
    // The step's size varies the choice, because most steps have only two uploads.
    let first_size = FIRST_CHUNK_SIZES[(number + step.response_size) % FIRST_CHUNK_SIZES.len()];
    let size = first_size + SHORT_SIZE;
    let contents = Part::Upload.contents(number, size);
    let chunks = [contents.slice(..first_size), contents.slice(first_size..)];

    let response = peer.upload(&File { number, size }, stream::iter(chunks.map(Ok))).await?;
    let response = response.map_err(AskError::Body)?;
    Part::Response.check(number, SHORT_SIZE, &response).map_err(AskError::Reply)
}
