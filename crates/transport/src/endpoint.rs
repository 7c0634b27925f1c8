//! The handshake: who may connect, and with which algorithms.

use crate::Channel;
use crate::identity::{Identity, key_of};
use crate::offload;
use crate::session::{Session, handshake};
use dunlin_proto::members::NodeKey;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{AlwaysResolvesClientRawPublicKeys, Resumption};
use rustls::crypto::{CryptoProvider, aws_lc_rs as provider, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{CertificateDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{AlwaysResolvesServerRawPublicKeys, NoServerSessionStorage};
use rustls::{
    CertificateError, ClientConfig, ClientConnection, Connection, DigitallySignedStruct, DistinguishedName, Error,
    ServerConfig, ServerConnection, SignatureScheme,
};
use std::fmt;
use std::io;
use std::net::TcpStream;
use std::sync::Arc;
use std::time::Instant;

/// Makes channels of TCP connections, in the name of one node.
#[derive(Clone)]
pub struct Endpoint {
    client: Arc<ClientConfig>,
    server: Arc<ServerConfig>,
}

/// Accepts raw public keys that a function accepts.
struct Verifier {
    is_trusted: Box<dyn Fn(&NodeKey) -> bool + Send + Sync>,
    provider: Arc<CryptoProvider>,
}

impl Endpoint {
    /// `is_trusted` is asked for the key of each node that connects, and of each node that is connected to. Its answer may
    /// change, and holds for new connections.
    pub fn new(identity: &Identity, is_trusted: impl Fn(&NodeKey) -> bool + Send + Sync + 'static) -> Endpoint {
        // One of each is enough, because both ends are dunlin. All x86-64 processors of today compute AES in hardware, and
        // the kernel can take this suite over.
        let provider = Arc::new(CryptoProvider {
            cipher_suites: vec![provider::cipher_suite::TLS13_AES_128_GCM_SHA256],
            kx_groups: vec![provider::kx_group::X25519],
            ..provider::default_provider()
        });
        let verifier = Arc::new(Verifier {
            is_trusted: Box::new(is_trusted),
            provider: provider.clone(),
        });
        let versions = &[&rustls::version::TLS13];
        let mut client = ClientConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(versions)
            .expect("the suite is of TLS 1.3")
            .dangerous()
            .with_custom_certificate_verifier(verifier.clone())
            .with_client_cert_resolver(Arc::new(AlwaysResolvesClientRawPublicKeys::new(
                identity.certified.clone(),
            )));
        client.resumption = Resumption::disabled();
        client.enable_secret_extraction = true;
        let mut server = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(versions)
            .expect("the suite is of TLS 1.3")
            .with_client_cert_verifier(verifier)
            .with_cert_resolver(Arc::new(AlwaysResolvesServerRawPublicKeys::new(
                identity.certified.clone(),
            )));
        // Session tickets would arrive as records that are no data, which the kernel does not handle.
        server.send_tls13_tickets = 0;
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.enable_secret_extraction = true;
        Endpoint {
            client: Arc::new(client),
            server: Arc::new(server),
        }
    }

    /// Makes a channel of a connection that this node has opened. Fails with [`io::ErrorKind::PermissionDenied`] if the other end
    /// does not prove one of the keys `expected`.
    pub fn connect(&self, tcp: TcpStream, expected: &[NodeKey], deadline: Instant) -> io::Result<Channel> {
        self.dial(tcp, expected, false, deadline)
    }

    /// Like [`Endpoint::connect`], but the channel is [transparent](Channel::is_transparent) if both kernels can encrypt. Then
    /// its key never changes, so it is for one transfer only.
    pub fn connect_for_splicing(&self, tcp: TcpStream, expected: &[NodeKey], deadline: Instant) -> io::Result<Channel> {
        self.dial(tcp, expected, offload::can_encrypt(), deadline)
    }

    fn dial(&self, tcp: TcpStream, expected: &[NodeKey], with_kernel: bool, deadline: Instant) -> io::Result<Channel> {
        let (channel, key) = secured(tcp, self.as_client(offload::offers(with_kernel))?, deadline)?;
        match expected.contains(&key) {
            true => Ok(channel),
            false => Err(io::Error::new(
                io::ErrorKind::PermissionDenied,
                format!("it proves the key {key}, which is not that node's"),
            )),
        }
    }

    /// Makes a channel of a connection that another node has opened. Returns the key that it has proved.
    pub fn accept(&self, tcp: TcpStream, deadline: Instant) -> io::Result<(Channel, NodeKey)> {
        secured(tcp, self.as_server(offload::offers(offload::can_encrypt()))?, deadline)
    }

    fn as_client(&self, offers: Vec<Vec<u8>>) -> io::Result<Connection> {
        let name = ServerName::try_from("dunlin").expect("it is a DNS name");
        let client = ClientConnection::new_with_alpn(self.client.clone(), name, offers);
        Ok(client.map_err(io::Error::other)?.into())
    }

    fn as_server(&self, offers: Vec<Vec<u8>>) -> io::Result<Connection> {
        let mut config = ServerConfig::clone(&self.server);
        config.alpn_protocols = offers;
        Ok(ServerConnection::new(Arc::new(config))
            .map_err(io::Error::other)?
            .into())
    }
}

fn secured(tcp: TcpStream, mut tls: Connection, deadline: Instant) -> io::Result<(Channel, NodeKey)> {
    handshake(&tcp, &mut tls, deadline)?;
    let key = tls.peer_certificates().and_then(|chain| key_of(chain.first()?));
    let key = key.ok_or_else(|| io::Error::new(io::ErrorKind::PermissionDenied, "it has proved no key"))?;
    let channel = match offload::to_kernel(&tcp, tls)? {
        None => Channel::in_kernel(tcp),
        Some(tls) => Channel::in_process(tcp, Session::new(tls)),
    };
    Ok((channel, key))
}

impl Verifier {
    fn check(&self, certificate: &CertificateDer<'_>) -> Result<(), Error> {
        match key_of(certificate).is_some_and(|key| (self.is_trusted)(&key)) {
            true => Ok(()),
            false => Err(CertificateError::ApplicationVerificationFailure.into()),
        }
    }

    fn check_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let key = SubjectPublicKeyInfoDer::from(certificate.as_ref());
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls13_signature_with_raw_key(message, &key, signature, algorithms)
    }
}

/// Both ends are asked for the same: a trusted key, and a signature by it.
macro_rules! verify_raw_keys {
    () => {
        fn verify_tls12_signature(
            &self,
            _: &[u8],
            _: &CertificateDer<'_>,
            _: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            Err(Error::General("only TLS 1.3 is spoken here".into()))
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            self.check_signature(message, certificate, signature)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            vec![SignatureScheme::ED25519]
        }

        fn requires_raw_public_keys(&self) -> bool {
            true
        }
    };
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.check(certificate).map(|()| ServerCertVerified::assertion())
    }

    verify_raw_keys!();
}

impl ClientCertVerifier for Verifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.check(certificate).map(|()| ClientCertVerified::assertion())
    }

    verify_raw_keys!();
}

impl fmt::Debug for Verifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Verifier")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::TcpListener;
    use std::time::Duration;

    #[test]
    fn both_ends_use_their_kernels_or_neither() {
        let endpoint = Endpoint::new(&Identity::temporary().unwrap(), |_| true);
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let agrees = |tcp: TcpStream, mut tls: Connection| {
            handshake(&tcp, &mut tls, Instant::now() + Duration::from_secs(20)).unwrap();
            offload::is_agreed(&tls)
        };
        let able = offload::offers(true);
        let unable = offload::offers(false);
        for (client, server, expected) in [(&able, &able, true), (&able, &unable, false), (&unable, &able, false)] {
            let near = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
            let far = listener.accept().unwrap().0;
            std::thread::scope(|scope| {
                scope.spawn(|| assert_eq!(agrees(far, endpoint.as_server(server.clone()).unwrap()), expected));
                assert_eq!(agrees(near, endpoint.as_client(client.clone()).unwrap()), expected);
            });
        }
    }
}
