//! The stream between `kubectl cairn` and an import or export in a pod. Unlike a plain pipe it shows whether it is complete,
//! and it does not carry zeros.
//!
//! A frame is a kind byte and a little-endian u64. `D` is followed by that many bytes, `Z` stands for that many zeros, and `E`
//! ends the stream. An import starts with `B`, whose number is the file's length or `u64::MAX` for a pipe, followed by the
//! file's last 512 bytes. A plugin and a pod may be of different releases, so this format does not change.

use std::io::{Error, ErrorKind, Result};

use bytes::Bytes;
use cairn_transfer::{Sink, TRAILER_LEN};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio_util::io::StreamReader;

use super::files::{Input, Source, ZEROS};

const BEGIN: u8 = b'B';
const DATA: u8 = b'D';
const ZERO: u8 = b'Z';
const END: u8 = b'E';
/// The most bytes that one frame has or stands for.
const MAX_FRAME: usize = ZEROS.len();
/// The unit in which an import finds zeros.
const CHUNK: u64 = 64 << 10;

enum Frame {
    Data(Bytes),
    Zeros(usize),
    End,
}

async fn write_header(out: &mut (impl AsyncWrite + Unpin), kind: u8, number: u64) -> Result<()> {
    out.write_all(&[&[kind][..], &number.to_le_bytes()].concat()).await
}

pub(super) async fn write_data(out: &mut (impl AsyncWrite + Unpin), data: &[u8]) -> Result<()> {
    for part in data.chunks(MAX_FRAME) {
        write_header(out, DATA, part.len() as u64).await?;
        out.write_all(part).await?;
    }
    Ok(())
}

pub(super) async fn write_zeros(out: &mut (impl AsyncWrite + Unpin), len: u64) -> Result<()> {
    let starts = (0..len).step_by(MAX_FRAME);
    for start in starts {
        write_header(out, ZERO, (len - start).min(MAX_FRAME as u64)).await?;
    }
    Ok(())
}

pub(super) async fn write_end(out: &mut (impl AsyncWrite + Unpin)) -> Result<()> {
    write_header(out, END, 0).await?;
    out.flush().await
}

async fn read_exact(input: &mut (impl AsyncRead + Unpin), buffer: &mut [u8]) -> Result<()> {
    match input.read_exact(buffer).await {
        // Another kind, so that no reader takes it for the end of its input.
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => {
            Err(Error::new(ErrorKind::ConnectionAborted, "the transfer through kubectl ended early"))
        }
        read => read.map(drop),
    }
}

async fn read_header(input: &mut (impl AsyncRead + Unpin)) -> Result<(u8, u64)> {
    let mut header = [0; 9];
    read_exact(input, &mut header).await?;
    let [kind, number @ ..] = header;
    Ok((kind, u64::from_le_bytes(number)))
}

fn malformed() -> Error {
    Error::new(ErrorKind::InvalidData, "the transfer through kubectl is malformed")
}

async fn read_frame(input: &mut (impl AsyncRead + Unpin)) -> Result<Frame> {
    match read_header(input).await? {
        (END, 0) => Ok(Frame::End),
        (_, len) if len == 0 || len > MAX_FRAME as u64 => Err(malformed()),
        (ZERO, len) => Ok(Frame::Zeros(len as usize)),
        (DATA, len) => {
            let mut data = vec![0; len as usize];
            read_exact(input, &mut data).await?;
            Ok(Frame::Data(data.into()))
        }
        _ => Err(malformed()),
    }
}

/// The plugin's half of an import.
pub(crate) async fn send_import(mut source: Source, out: &mut (impl AsyncWrite + Unpin)) -> Result<()> {
    write_header(out, BEGIN, source.len.unwrap_or(u64::MAX)).await?;
    out.write_all(&source.tail).await?;
    let mut chunk = Vec::new();
    while (&mut source.input).take(CHUNK).read_to_end(&mut chunk).await? > 0 {
        match chunk == ZEROS[..chunk.len()] {
            true => write_zeros(out, chunk.len() as u64).await?,
            false => write_data(out, &chunk).await?,
        }
        chunk.clear();
    }
    write_end(out).await
}

/// The pod's half of an import.
pub(super) async fn receive_import(mut input: Input) -> Result<Source> {
    let (BEGIN, len) = read_header(&mut input).await? else { return Err(malformed()) };
    let mut tail = [0; TRAILER_LEN];
    read_exact(&mut input, &mut tail).await?;
    let pieces = futures::stream::try_unfold(input, |mut input| async move {
        Ok::<_, Error>(match read_frame(&mut input).await? {
            Frame::Data(data) => Some((data, input)),
            Frame::Zeros(len) => Some((Bytes::from_static(&ZEROS[..len]), input)),
            Frame::End => None,
        })
    });
    let input = Box::new(StreamReader::new(Box::pin(pieces)));
    Ok(Source { input, len: Some(len).filter(|len| *len != u64::MAX), tail })
}

/// The plugin's half of an export. Reads nothing beyond the last frame.
pub(crate) async fn receive_export(input: &mut (impl AsyncRead + Unpin), sink: &mut impl Sink) -> Result<()> {
    loop {
        match read_frame(input).await? {
            Frame::Data(data) => sink.write(data).await?,
            Frame::Zeros(len) => sink.zeros(len as u64).await?,
            Frame::End => return Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use super::*;

    async fn sent(bytes: &[u8]) -> Vec<u8> {
        let input = Box::new(Cursor::new(bytes.to_vec()));
        let mut wire = Vec::new();
        send_import(Source { input, len: Some(bytes.len() as u64), tail: [7; TRAILER_LEN] }, &mut wire).await.unwrap();
        wire
    }

    async fn received(wire: &[u8]) -> Result<Vec<u8>> {
        let mut source = receive_import(Box::new(Cursor::new(wire.to_vec()))).await?;
        let mut bytes = Vec::new();
        source.input.read_to_end(&mut bytes).await?;
        assert_eq!((source.len, source.tail), (Some(bytes.len() as u64), [7; TRAILER_LEN]));
        Ok(bytes)
    }

    #[tokio::test]
    async fn a_file_arrives_and_its_zeros_are_not_sent() {
        let bytes = [vec![1; 100], vec![0; 1 << 20], vec![2; 7]].concat();
        let wire = sent(&bytes).await;
        assert!(wire.len() < 70_000, "{}", wire.len());
        assert!(received(&wire).await.unwrap() == bytes);
    }

    #[tokio::test]
    async fn every_truncation_and_an_oversized_frame_are_errors() {
        let mut wire = sent(b"some bytes").await;
        for len in 0..wire.len() {
            assert_eq!(received(&wire[..len]).await.unwrap_err().kind(), ErrorKind::ConnectionAborted, "{len}");
        }
        wire[9 + TRAILER_LEN + 8] = 1;
        assert_eq!(received(&wire).await.unwrap_err().kind(), ErrorKind::InvalidData);
    }
}
