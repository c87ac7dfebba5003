//! Mutual TLS 1.3 with raw public keys (RFC 7250). Each migration and each replication stream has keys of its own, so
//! neither a VMM nor a data mover holds its node's key.

#![forbid(unsafe_code)]

use std::sync::Arc;
use std::{fmt, io};

use ring::signature::Ed25519KeyPair;
use rustls::client::AlwaysResolvesClientRawPublicKeys;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, ring as provider, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{
    CertificateDer, PrivatePkcs8KeyDer, ServerName, SubjectPublicKeyInfoDer, UnixTime,
};
use rustls::server::AlwaysResolvesServerRawPublicKeys;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::sign::CertifiedKey;
use rustls::version::TLS13;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, Error, ServerConfig,
    SignatureScheme,
};
use serde::{Deserialize, Serialize};

/// The keys that a source needs to connect. They are secret, and reach the source through the agents and the leader.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ticket {
    source_private_key: Vec<u8>,
    destination_public_key: Vec<u8>,
    /// How many connections the source may use. Release 0.2 neither writes nor reads this last byte.
    pub streams: u8,
}

impl fmt::Debug for Ticket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Ticket")
    }
}

impl Ticket {
    /// Creates a new ticket, and the TLS settings for a server that accepts only the holder of that ticket.
    /// `protocol` is the ALPN name, with its version.
    pub fn issue(protocol: &[u8], streams: u8) -> io::Result<(Self, Arc<ServerConfig>)> {
        let source_private_key = new_key()?;
        let (source, own) = (identity(&source_private_key)?, identity(&new_key()?)?);
        let ticket =
            Self { source_private_key, destination_public_key: own.cert[0].to_vec(), streams };
        let mut config = ServerConfig::builder_with_provider(crypto())
            .with_protocol_versions(&[&TLS13])
            .map_err(io::Error::other)?
            .with_client_cert_verifier(Arc::new(Pinned(source.cert[0].to_vec())))
            .with_cert_resolver(Arc::new(AlwaysResolvesServerRawPublicKeys::new(own)));
        config.alpn_protocols = vec![protocol.to_vec()];
        config.send_tls13_tickets = 0;
        Ok((ticket, Arc::new(config)))
    }

    pub fn client(&self, protocol: &[u8]) -> io::Result<Arc<ClientConfig>> {
        let own = AlwaysResolvesClientRawPublicKeys::new(identity(&self.source_private_key)?);
        // X25519 is as strong as the cipher. If P-384 were offered too, the server would choose it, which is far slower.
        let kx_groups = vec![provider::kx_group::X25519];
        let crypto = CryptoProvider { kx_groups, ..Arc::unwrap_or_clone(crypto()) };
        let mut config = ClientConfig::builder_with_provider(Arc::new(crypto))
            .with_protocol_versions(&[&TLS13])
            .map_err(io::Error::other)?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(Pinned(self.destination_public_key.clone())))
            .with_client_cert_resolver(Arc::new(own));
        config.alpn_protocols = vec![protocol.to_vec()];
        Ok(Arc::new(config))
    }

    pub fn encode(&self) -> io::Result<Vec<u8>> {
        postcard::to_vec(self).map_err(io::Error::other)
    }

    pub fn decode(bytes: &[u8]) -> Option<Self> {
        postcard::from_bytes(&[bytes, &[1]].concat()).ok()
    }
}

#[allow(
    deprecated,
    reason = "ring has no post-quantum algorithms, and is the only provider that we link"
)]
fn crypto() -> Arc<CryptoProvider> {
    let cipher_suites = vec![provider::cipher_suite::TLS13_AES_128_GCM_SHA256];
    Arc::new(CryptoProvider { cipher_suites, ..provider::default_provider() })
}

fn new_key() -> io::Result<Vec<u8>> {
    let key = Ed25519KeyPair::generate_pkcs8(&ring::rand::SystemRandom::new());
    Ok(key.map_err(|_| io::Error::other("cannot generate a key"))?.as_ref().to_vec())
}

/// A private key, with its public key in the place of a certificate.
fn identity(pkcs8: &[u8]) -> io::Result<Arc<CertifiedKey>> {
    let key = provider::sign::any_eddsa_type(&PrivatePkcs8KeyDer::from(pkcs8));
    let key = key.map_err(io::Error::other)?;
    let public = key.public_key().ok_or_else(|| io::Error::other("the key has no public part"))?;
    Ok(Arc::new(CertifiedKey::new(vec![CertificateDer::from(public.to_vec())], key)))
}

/// A certificate verifier that accepts only the holder of one public key.
#[derive(Debug)]
struct Pinned(Vec<u8>);

impl Pinned {
    fn check(&self, key: &CertificateDer<'_>) -> Result<(), Error> {
        if key.as_ref() == self.0 { Ok(()) } else { Err(CertificateError::UnknownIssuer.into()) }
    }

    fn verify(
        &self,
        message: &[u8],
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = crypto().signature_verification_algorithms;
        let key = SubjectPublicKeyInfoDer::from(self.0.as_slice());
        verify_tls13_signature_with_raw_key(message, &key, signature, &algorithms)
    }
}

/// The methods that the verifiers of clients and of servers have in common.
macro_rules! signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            _: &[u8],
            _: &CertificateDer<'_>,
            _: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            Err(Error::General("TLS 1.2 is not supported".into()))
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            _: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            self.verify(message, signature)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            vec![SignatureScheme::ED25519]
        }

        fn requires_raw_public_keys(&self) -> bool {
            true
        }
    };
}

impl ServerCertVerifier for Pinned {
    fn verify_server_cert(
        &self,
        key: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.check(key).map(|()| ServerCertVerified::assertion())
    }

    signatures!();
}

impl ClientCertVerifier for Pinned {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        key: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.check(key).map(|()| ClientCertVerified::assertion())
    }

    signatures!();
}

#[cfg(test)]
mod tests {
    use rustls::{ClientConnection, Connection, ServerConnection};

    use super::*;

    fn pass(from: &mut Connection, to: &mut Connection) -> Result<(), Error> {
        let mut bytes = Vec::new();
        from.write_tls(&mut bytes).unwrap();
        if !bytes.is_empty() {
            to.read_tls(&mut bytes.as_slice()).unwrap();
        }
        to.process_new_packets().map(drop)
    }

    fn handshake(ticket: &Ticket, server: &Arc<ServerConfig>) -> Result<(), Error> {
        let client =
            ClientConnection::new(ticket.client(b"test").unwrap(), "vmm".try_into().unwrap())?;
        let (mut client, mut server) =
            (client.into(), ServerConnection::new(server.clone())?.into());
        for _ in 0..2 {
            pass(&mut client, &mut server)?;
            pass(&mut server, &mut client)?;
        }
        assert!(!client.is_handshaking() && !server.is_handshaking());
        Ok(())
    }

    #[test]
    fn tickets_pass_to_and_from_release_0_2() {
        let (ticket, _) = Ticket::issue(b"test", 4).unwrap();
        assert_eq!(Ticket::decode(&ticket.encode().unwrap()).unwrap().streams, 4);
        let old: (Vec<u8>, Vec<u8>) = postcard::from_bytes(&ticket.encode().unwrap()).unwrap();
        assert_eq!(
            Ticket::decode(&postcard::to_vec(&old).unwrap()),
            Some(Ticket { streams: 1, ..ticket })
        );
    }

    #[test]
    fn each_side_refuses_any_other_key() {
        let ((ticket, server), (other, _)) =
            (Ticket::issue(b"test", 4).unwrap(), Ticket::issue(b"test", 4).unwrap());
        handshake(&Ticket::decode(&ticket.encode().unwrap()).unwrap(), &server).unwrap();
        let other_source =
            Ticket { source_private_key: other.source_private_key.clone(), ..ticket.clone() };
        let other_destination = Ticket { source_private_key: ticket.source_private_key, ..other };
        for ticket in [other_source, other_destination] {
            assert_eq!(handshake(&ticket, &server), Err(CertificateError::UnknownIssuer.into()));
        }
    }
}
