"""Self-signed certificates, for a daemon's bulk channel and for the Redis server that `baftd init` configures.

Clients trust exactly such a certificate, so there is no authority. It is valid at any time: clocks may differ, a job
must not lose its cluster to an expiry date, and trust ends when a client no longer lists it.

`cryptography` is imported on first use, because a daemon without keys does not need it.
"""

from __future__ import annotations

import ipaddress
import secrets
import ssl
from dataclasses import dataclass, field
from datetime import datetime, timezone
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from cryptography.x509 import GeneralName

__all__ = ["Certificate", "make_certificate", "read_certificate"]

_EARLIEST = datetime(1970, 1, 1, tzinfo=timezone.utc)
_NO_EXPIRY = datetime(9999, 12, 31, 23, 59, 59, tzinfo=timezone.utc)


@dataclass(frozen=True)
class Certificate:
    """A certificate and its private key."""

    public: bytes
    """The certificate in DER format."""
    secret: bytes = field(repr=False)
    """The key and the certificate in PEM format."""

    @property
    def public_pem(self) -> str:
        """Return the certificate in PEM format."""
        return ssl.DER_cert_to_PEM_cert(self.public)


def make_certificate(host: str = "") -> Certificate:
    """Generate a certificate in memory. `host` is the name or address of its server, if clients check that."""
    from cryptography import x509
    from cryptography.hazmat.primitives import hashes
    from cryptography.hazmat.primitives.asymmetric import ec
    from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

    key = ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, f"baftd-{secrets.token_hex(16)}")])
    builder = (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(subject)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(_EARLIEST)
        .not_valid_after(_NO_EXPIRY)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
    )
    if host:
        builder = builder.add_extension(x509.SubjectAlternativeName([_general_name(host)]), critical=False)
    signed = builder.sign(key, hashes.SHA256())
    key_pem = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    return Certificate(signed.public_bytes(Encoding.DER), key_pem + signed.public_bytes(Encoding.PEM))


def read_certificate(secret: bytes, host: str) -> Certificate | None:
    """Parse a `Certificate.secret`. Return None unless it holds a certificate for `host` and its key."""
    from cryptography import x509
    from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key

    try:
        key = load_pem_private_key(secret, password=None)
        signed = x509.load_pem_x509_certificate(secret)
        names = signed.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except (ValueError, TypeError, x509.ExtensionNotFound):  # TypeError: the key is encrypted
        return None
    if signed.public_key() != key.public_key() or _general_name(host) not in list(names):
        return None
    return Certificate(signed.public_bytes(Encoding.DER), secret)


def _general_name(host: str) -> GeneralName:
    from cryptography import x509

    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)
