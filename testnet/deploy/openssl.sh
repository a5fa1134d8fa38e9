# An external CA for the tests of certificates: a root in root.pem, and an intermediate CA in
# issuing.pem that signs. Source this file after lib.sh.

command -v openssl >/dev/null || skip "the test needs openssl"

# new_key FILE FORMAT: writes a private key. FORMAT is pkcs1 (RSA), sec1 (ECDSA) or pkcs8 (Ed25519).
new_key() {
    case $2 in
    pkcs1) openssl genrsa -traditional -out "$1" 2048 ;;
    sec1) openssl ecparam -name secp384r1 -genkey -out "$1" ;;
    pkcs8) openssl genpkey -algorithm ed25519 -out "$1" ;;
    esac 2>>openssl.log || skip "openssl cannot create a $2 key"
}

# sign SIGNER STEM COMMON_NAME EXTENSIONS [OPTION...]: signs STEM.key, and writes the chain to
# STEM.pem. EXTENSIONS are separated by spaces.
sign() {
    openssl req -new -key "$2.key" -subj "/CN=$3" |
        openssl x509 -req -CA "$1.pem" -CAkey "$1.key" -days 60 -out "$2.pem" \
            -extfile <(tr ' ' '\n' <<<"$4") "${@:5}" 2>>openssl.log || skip "openssl cannot sign"
    [ "$1" = root ] || cat "$1.pem" >>"$2.pem"
}

# sign_node STEM NODE
sign_node() {
    local names=subjectAltName=DNS:node.atoll,DNS:$2.node.atoll
    sign issuing "$1" "$2" "$names extendedKeyUsage=serverAuth,clientAuth"
}

# sign_user STEM NAME ROLE [OPTION...]
sign_user() {
    local names=subjectAltName=DNS:client.atoll,DNS:$3.atoll
    sign issuing "$1" "$2" "$names extendedKeyUsage=clientAuth" "${@:4}"
}

new_key root.key sec1
openssl req -x509 -key root.key -subj /CN=root -days 90 -out root.pem || skip "no root certificate"
new_key issuing.key pkcs1
sign root issuing issuing basicConstraints=critical,CA:TRUE
