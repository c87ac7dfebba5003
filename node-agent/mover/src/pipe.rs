//! Messages between an agent and its mover: a length of 32 bits, big-endian, and then Protocol Buffers.

use std::io::{self, ErrorKind, Read};

use prost::Message;
use tokio::io::{AsyncRead, AsyncReadExt};

/// The size limit of a message, which is the same as between two sites.
pub const MESSAGE_BYTES_MAX: u32 = 16 << 20;

pub fn encode(message: &impl Message) -> Vec<u8> {
    let mut frame = Vec::with_capacity(4 + message.encoded_len());
    frame.extend((message.encoded_len() as u32).to_be_bytes());
    let _a_vector_grows = message.encode(&mut frame);
    frame
}

/// Reads one message. Fails with `UnexpectedEof` at the end of the pipe.
pub async fn read<M: Message + Default>(from: &mut (impl AsyncRead + Unpin)) -> io::Result<M> {
    let mut body = buffer(from.read_u32().await?)?;
    from.read_exact(&mut body).await?;
    Ok(M::decode(body.as_slice())?)
}

/// The blocking version of [`read`].
pub(crate) fn read_blocking<M: Message + Default>(from: &mut impl Read) -> io::Result<M> {
    let mut length = [0; 4];
    from.read_exact(&mut length)?;
    let mut body = buffer(u32::from_be_bytes(length))?;
    from.read_exact(&mut body)?;
    Ok(M::decode(body.as_slice())?)
}

fn buffer(bytes: u32) -> io::Result<Vec<u8>> {
    if bytes <= MESSAGE_BYTES_MAX {
        Ok(vec![0; bytes as usize])
    } else {
        Err(io::Error::new(ErrorKind::InvalidData, "a message is too long"))
    }
}
