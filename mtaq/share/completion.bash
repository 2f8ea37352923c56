# Completion for bash: source this file, or put it in /etc/bash_completion.d/.

_mtaq_words() {
    case $1 in
        '') found='init config run receive deliver console reload health status doctor show trace tail queue inject store flush cancel requeue resend send render sink check-auth check-domain check-message block dkim dns-override pause throttle flood force-error local pool response rewrite route sender source tls token warm-up resume suppress help completion version' ;;
        'init') found='--help --script --root' ;;
        'config') found='check show example docs' ;;
        'config check') found='--help --config --smtp-port= --smtp-secure-port= --smtp-connections= --smtp-connections-in= --smtp-connections-out= --smtp-connections-wait= --smtp-memory= --smtp-ip= --smtp-hostname= --smtp-range= --smtp-proxy= --smtp-connections-per-ip= --smtp-rate-per-ip= --smtp-certificate= --smtp-key= --smtp-ciphers= --smtp-tls-min= --smtp-tls-client-ca= --smtp-auth= --smtp-auth-plaintext-range= --smtp-auth-failures= --smtp-auth-required= --smtp-enabled= --smtp-relay= --smtp-validate-address= --smtp-repair= --smtp-sender-domain= --smtp-recipient-domain= --smtp-recipient-delimiter= --smtp-probe-senders= --smtp-maxsize= --smtp-max-recipients= --smtp-protection= --smtp-timeout= --smtp-session-timeout= --smtp-greeting-delay= --smtp-max-hops= --smtp-tags= --smtp-archive= --smtp-extract= --smtp-extract-range= --smtp-parse= --smtp-check= --smtp-check-reject= --smtp-check-exempt-range= --smtp-auth-results= --smtp-received-spf= --smtp-authserv-id= --spamassassin-host= --spamassassin-port= --rspamd-address= --smtp-hook= --smtp-pipeline= --smtp-hook-timeout= --smtp-mappable-ips= --smtp-unmappable-ips= --dsn-advertise= --spool-directory= --spool-fail-directory= --spool-delay= --spool-remove= --spool-extract= --rabbitmq-address= --rabbitmq-verify= --rabbitmq-management= --rabbitmq-outbox= --rabbitmq-inbox= --rabbitmq-local= --rabbitmq-reports= --rabbitmq-refused= --rabbitmq-results= --rabbitmq-success= --rabbitmq-failure= --rabbitmq-retry= --rabbitmq-feedback= --rabbitmq-dsn= --rabbitmq-tls-reports= --rabbitmq-dead= --rabbitmq-exchange= --rabbitmq-declare= --rabbitmq-type= --rabbitmq-durable= --rabbitmq-persistent= --rabbitmq-maxpriority= --rabbitmq-encoding= --rabbitmq-qos= --rabbitmq-throttle= --rabbitmq-maxsize= --rabbitmq-heartbeat= --storage-address= --storage-policy= --storage-threshold= --storage-total-threshold= --storage-ttl= --storage-queues= --storage-timeout= --storage-reschedule= --storage-threads= --smtp-default-ips= --smtp-sink-address= --smtp-sink-port= --smarthost= --smarthost-provider= --smarthost-port= --smarthost-username= --smarthost-password= --smarthost-oauth2-tenant= --smarthost-oauth2-client-id= --smarthost-oauth2-client-secret= --smarthost-oauth2-refresh-token= --smarthost-oauth2-token-url= --smarthost-oauth2-scope= --smarthost-oauth2-token-file= --smarthost-allow-plaintext-auth= --smarthost-replace-sender= --smarthost-signed-return-path= --smarthost-fallback= --smarthost-security= --delivery-port= --delivery-secure-port= --delivery-convert-8bit= --delivery-security= --delivery-tls-policies= --tls-report-from= --max-delivertime= --max-attempts= --retry-interval= --retry-jitter= --validate-envelope= --validate-recipient= --dsn-notify= --dsn-ret= --dsn-from= --dsn-untrusted= --dsn-delay-after= --idempotency-ttl= --delivery-connections-per-site= --delivery-messages-per-connection= --delivery-max-recipients= --delivery-idle= --delivery-timeouts= --delivery-attempt-timeout= --delivery-allow-private= --feedback-address= --feedback-suppress= --feedback-age= --unsubscribe-url= --unsubscribe-port= --dns-nameserver= --dns-min-ttl= --dns-timeout= --dns-interval= --dns-attempts= --dns-capacity= --dns-rotate= --dns-trust-ad= --database-address= --database-ttl= --cluster-exchange= --data-directory= --run-directory= --user= --server-id= --smtp-threads= --metrics-port= --application-log= --log-format= --log-level= --history-size= --history-age= --history-dialogues= --history-subjects= --traces-endpoint= --traces-percent= --www-port= --www-secure-port= --www-ip= --www-url= --www-proxies= --www-auth= --www-roles= --www-inject-queue= --www-certificate= --www-private-key= --www-ciphers= --smtp-sink-directory=' ;;
        'config show') found='--help --config --smtp-port= --smtp-secure-port= --smtp-connections= --smtp-connections-in= --smtp-connections-out= --smtp-connections-wait= --smtp-memory= --smtp-ip= --smtp-hostname= --smtp-range= --smtp-proxy= --smtp-connections-per-ip= --smtp-rate-per-ip= --smtp-certificate= --smtp-key= --smtp-ciphers= --smtp-tls-min= --smtp-tls-client-ca= --smtp-auth= --smtp-auth-plaintext-range= --smtp-auth-failures= --smtp-auth-required= --smtp-enabled= --smtp-relay= --smtp-validate-address= --smtp-repair= --smtp-sender-domain= --smtp-recipient-domain= --smtp-recipient-delimiter= --smtp-probe-senders= --smtp-maxsize= --smtp-max-recipients= --smtp-protection= --smtp-timeout= --smtp-session-timeout= --smtp-greeting-delay= --smtp-max-hops= --smtp-tags= --smtp-archive= --smtp-extract= --smtp-extract-range= --smtp-parse= --smtp-check= --smtp-check-reject= --smtp-check-exempt-range= --smtp-auth-results= --smtp-received-spf= --smtp-authserv-id= --spamassassin-host= --spamassassin-port= --rspamd-address= --smtp-hook= --smtp-pipeline= --smtp-hook-timeout= --smtp-mappable-ips= --smtp-unmappable-ips= --dsn-advertise= --spool-directory= --spool-fail-directory= --spool-delay= --spool-remove= --spool-extract= --rabbitmq-address= --rabbitmq-verify= --rabbitmq-management= --rabbitmq-outbox= --rabbitmq-inbox= --rabbitmq-local= --rabbitmq-reports= --rabbitmq-refused= --rabbitmq-results= --rabbitmq-success= --rabbitmq-failure= --rabbitmq-retry= --rabbitmq-feedback= --rabbitmq-dsn= --rabbitmq-tls-reports= --rabbitmq-dead= --rabbitmq-exchange= --rabbitmq-declare= --rabbitmq-type= --rabbitmq-durable= --rabbitmq-persistent= --rabbitmq-maxpriority= --rabbitmq-encoding= --rabbitmq-qos= --rabbitmq-throttle= --rabbitmq-maxsize= --rabbitmq-heartbeat= --storage-address= --storage-policy= --storage-threshold= --storage-total-threshold= --storage-ttl= --storage-queues= --storage-timeout= --storage-reschedule= --storage-threads= --smtp-default-ips= --smtp-sink-address= --smtp-sink-port= --smarthost= --smarthost-provider= --smarthost-port= --smarthost-username= --smarthost-password= --smarthost-oauth2-tenant= --smarthost-oauth2-client-id= --smarthost-oauth2-client-secret= --smarthost-oauth2-refresh-token= --smarthost-oauth2-token-url= --smarthost-oauth2-scope= --smarthost-oauth2-token-file= --smarthost-allow-plaintext-auth= --smarthost-replace-sender= --smarthost-signed-return-path= --smarthost-fallback= --smarthost-security= --delivery-port= --delivery-secure-port= --delivery-convert-8bit= --delivery-security= --delivery-tls-policies= --tls-report-from= --max-delivertime= --max-attempts= --retry-interval= --retry-jitter= --validate-envelope= --validate-recipient= --dsn-notify= --dsn-ret= --dsn-from= --dsn-untrusted= --dsn-delay-after= --idempotency-ttl= --delivery-connections-per-site= --delivery-messages-per-connection= --delivery-max-recipients= --delivery-idle= --delivery-timeouts= --delivery-attempt-timeout= --delivery-allow-private= --feedback-address= --feedback-suppress= --feedback-age= --unsubscribe-url= --unsubscribe-port= --dns-nameserver= --dns-min-ttl= --dns-timeout= --dns-interval= --dns-attempts= --dns-capacity= --dns-rotate= --dns-trust-ad= --database-address= --database-ttl= --cluster-exchange= --data-directory= --run-directory= --user= --server-id= --smtp-threads= --metrics-port= --application-log= --log-format= --log-level= --history-size= --history-age= --history-dialogues= --history-subjects= --traces-endpoint= --traces-percent= --www-port= --www-secure-port= --www-ip= --www-url= --www-proxies= --www-auth= --www-roles= --www-inject-queue= --www-certificate= --www-private-key= --www-ciphers= --smtp-sink-directory=' ;;
        'config example') found='--help' ;;
        'config docs') found='--help' ;;
        'run') found='--help --config --smtp-port= --smtp-secure-port= --smtp-connections= --smtp-connections-in= --smtp-connections-out= --smtp-connections-wait= --smtp-memory= --smtp-ip= --smtp-hostname= --smtp-range= --smtp-proxy= --smtp-connections-per-ip= --smtp-rate-per-ip= --smtp-certificate= --smtp-key= --smtp-ciphers= --smtp-tls-min= --smtp-tls-client-ca= --smtp-auth= --smtp-auth-plaintext-range= --smtp-auth-failures= --smtp-auth-required= --smtp-enabled= --smtp-relay= --smtp-validate-address= --smtp-repair= --smtp-sender-domain= --smtp-recipient-domain= --smtp-recipient-delimiter= --smtp-probe-senders= --smtp-maxsize= --smtp-max-recipients= --smtp-protection= --smtp-timeout= --smtp-session-timeout= --smtp-greeting-delay= --smtp-max-hops= --smtp-tags= --smtp-archive= --smtp-extract= --smtp-extract-range= --smtp-parse= --smtp-check= --smtp-check-reject= --smtp-check-exempt-range= --smtp-auth-results= --smtp-received-spf= --smtp-authserv-id= --spamassassin-host= --spamassassin-port= --rspamd-address= --smtp-hook= --smtp-pipeline= --smtp-hook-timeout= --smtp-mappable-ips= --smtp-unmappable-ips= --dsn-advertise= --spool-directory= --spool-fail-directory= --spool-delay= --spool-remove= --spool-extract= --rabbitmq-address= --rabbitmq-verify= --rabbitmq-management= --rabbitmq-outbox= --rabbitmq-inbox= --rabbitmq-local= --rabbitmq-reports= --rabbitmq-refused= --rabbitmq-results= --rabbitmq-success= --rabbitmq-failure= --rabbitmq-retry= --rabbitmq-feedback= --rabbitmq-dsn= --rabbitmq-tls-reports= --rabbitmq-dead= --rabbitmq-exchange= --rabbitmq-declare= --rabbitmq-type= --rabbitmq-durable= --rabbitmq-persistent= --rabbitmq-maxpriority= --rabbitmq-encoding= --rabbitmq-qos= --rabbitmq-throttle= --rabbitmq-maxsize= --rabbitmq-heartbeat= --storage-address= --storage-policy= --storage-threshold= --storage-total-threshold= --storage-ttl= --storage-queues= --storage-timeout= --storage-reschedule= --storage-threads= --smtp-default-ips= --smtp-sink-address= --smtp-sink-port= --smarthost= --smarthost-provider= --smarthost-port= --smarthost-username= --smarthost-password= --smarthost-oauth2-tenant= --smarthost-oauth2-client-id= --smarthost-oauth2-client-secret= --smarthost-oauth2-refresh-token= --smarthost-oauth2-token-url= --smarthost-oauth2-scope= --smarthost-oauth2-token-file= --smarthost-allow-plaintext-auth= --smarthost-replace-sender= --smarthost-signed-return-path= --smarthost-fallback= --smarthost-security= --delivery-port= --delivery-secure-port= --delivery-convert-8bit= --delivery-security= --delivery-tls-policies= --tls-report-from= --max-delivertime= --max-attempts= --retry-interval= --retry-jitter= --validate-envelope= --validate-recipient= --dsn-notify= --dsn-ret= --dsn-from= --dsn-untrusted= --dsn-delay-after= --idempotency-ttl= --delivery-connections-per-site= --delivery-messages-per-connection= --delivery-max-recipients= --delivery-idle= --delivery-timeouts= --delivery-attempt-timeout= --delivery-allow-private= --feedback-address= --feedback-suppress= --feedback-age= --unsubscribe-url= --unsubscribe-port= --dns-nameserver= --dns-min-ttl= --dns-timeout= --dns-interval= --dns-attempts= --dns-capacity= --dns-rotate= --dns-trust-ad= --database-address= --database-ttl= --cluster-exchange= --data-directory= --run-directory= --user= --server-id= --smtp-threads= --metrics-port= --application-log= --log-format= --log-level= --history-size= --history-age= --history-dialogues= --history-subjects= --traces-endpoint= --traces-percent= --www-port= --www-secure-port= --www-ip= --www-url= --www-proxies= --www-auth= --www-roles= --www-inject-queue= --www-certificate= --www-private-key= --www-ciphers= --smtp-sink-directory=' ;;
        'receive') found='--help --config --smtp-port= --smtp-secure-port= --smtp-connections= --smtp-connections-in= --smtp-connections-out= --smtp-connections-wait= --smtp-memory= --smtp-ip= --smtp-hostname= --smtp-range= --smtp-proxy= --smtp-connections-per-ip= --smtp-rate-per-ip= --smtp-certificate= --smtp-key= --smtp-ciphers= --smtp-tls-min= --smtp-tls-client-ca= --smtp-auth= --smtp-auth-plaintext-range= --smtp-auth-failures= --smtp-auth-required= --smtp-enabled= --smtp-relay= --smtp-validate-address= --smtp-repair= --smtp-sender-domain= --smtp-recipient-domain= --smtp-recipient-delimiter= --smtp-probe-senders= --smtp-maxsize= --smtp-max-recipients= --smtp-protection= --smtp-timeout= --smtp-session-timeout= --smtp-greeting-delay= --smtp-max-hops= --smtp-tags= --smtp-archive= --smtp-extract= --smtp-extract-range= --smtp-parse= --smtp-check= --smtp-check-reject= --smtp-check-exempt-range= --smtp-auth-results= --smtp-received-spf= --smtp-authserv-id= --spamassassin-host= --spamassassin-port= --rspamd-address= --smtp-hook= --smtp-pipeline= --smtp-hook-timeout= --smtp-mappable-ips= --smtp-unmappable-ips= --dsn-advertise= --spool-directory= --spool-fail-directory= --spool-delay= --spool-remove= --spool-extract= --rabbitmq-address= --rabbitmq-verify= --rabbitmq-management= --rabbitmq-outbox= --rabbitmq-inbox= --rabbitmq-local= --rabbitmq-reports= --rabbitmq-refused= --rabbitmq-results= --rabbitmq-success= --rabbitmq-failure= --rabbitmq-retry= --rabbitmq-feedback= --rabbitmq-dsn= --rabbitmq-tls-reports= --rabbitmq-dead= --rabbitmq-exchange= --rabbitmq-declare= --rabbitmq-type= --rabbitmq-durable= --rabbitmq-persistent= --rabbitmq-maxpriority= --rabbitmq-encoding= --rabbitmq-qos= --rabbitmq-throttle= --rabbitmq-maxsize= --rabbitmq-heartbeat= --storage-address= --storage-policy= --storage-threshold= --storage-total-threshold= --storage-ttl= --storage-queues= --storage-timeout= --storage-reschedule= --storage-threads= --smtp-default-ips= --smtp-sink-address= --smtp-sink-port= --smarthost= --smarthost-provider= --smarthost-port= --smarthost-username= --smarthost-password= --smarthost-oauth2-tenant= --smarthost-oauth2-client-id= --smarthost-oauth2-client-secret= --smarthost-oauth2-refresh-token= --smarthost-oauth2-token-url= --smarthost-oauth2-scope= --smarthost-oauth2-token-file= --smarthost-allow-plaintext-auth= --smarthost-replace-sender= --smarthost-signed-return-path= --smarthost-fallback= --smarthost-security= --delivery-port= --delivery-secure-port= --delivery-convert-8bit= --delivery-security= --delivery-tls-policies= --tls-report-from= --max-delivertime= --max-attempts= --retry-interval= --retry-jitter= --validate-envelope= --validate-recipient= --dsn-notify= --dsn-ret= --dsn-from= --dsn-untrusted= --dsn-delay-after= --idempotency-ttl= --delivery-connections-per-site= --delivery-messages-per-connection= --delivery-max-recipients= --delivery-idle= --delivery-timeouts= --delivery-attempt-timeout= --delivery-allow-private= --feedback-address= --feedback-suppress= --feedback-age= --unsubscribe-url= --unsubscribe-port= --dns-nameserver= --dns-min-ttl= --dns-timeout= --dns-interval= --dns-attempts= --dns-capacity= --dns-rotate= --dns-trust-ad= --database-address= --database-ttl= --cluster-exchange= --data-directory= --run-directory= --user= --server-id= --smtp-threads= --metrics-port= --application-log= --log-format= --log-level= --history-size= --history-age= --history-dialogues= --history-subjects= --traces-endpoint= --traces-percent= --www-port= --www-secure-port= --www-ip= --www-url= --www-proxies= --www-auth= --www-roles= --www-inject-queue= --www-certificate= --www-private-key= --www-ciphers= --smtp-sink-directory=' ;;
        'deliver') found='--help --config --smtp-port= --smtp-secure-port= --smtp-connections= --smtp-connections-in= --smtp-connections-out= --smtp-connections-wait= --smtp-memory= --smtp-ip= --smtp-hostname= --smtp-range= --smtp-proxy= --smtp-connections-per-ip= --smtp-rate-per-ip= --smtp-certificate= --smtp-key= --smtp-ciphers= --smtp-tls-min= --smtp-tls-client-ca= --smtp-auth= --smtp-auth-plaintext-range= --smtp-auth-failures= --smtp-auth-required= --smtp-enabled= --smtp-relay= --smtp-validate-address= --smtp-repair= --smtp-sender-domain= --smtp-recipient-domain= --smtp-recipient-delimiter= --smtp-probe-senders= --smtp-maxsize= --smtp-max-recipients= --smtp-protection= --smtp-timeout= --smtp-session-timeout= --smtp-greeting-delay= --smtp-max-hops= --smtp-tags= --smtp-archive= --smtp-extract= --smtp-extract-range= --smtp-parse= --smtp-check= --smtp-check-reject= --smtp-check-exempt-range= --smtp-auth-results= --smtp-received-spf= --smtp-authserv-id= --spamassassin-host= --spamassassin-port= --rspamd-address= --smtp-hook= --smtp-pipeline= --smtp-hook-timeout= --smtp-mappable-ips= --smtp-unmappable-ips= --dsn-advertise= --spool-directory= --spool-fail-directory= --spool-delay= --spool-remove= --spool-extract= --rabbitmq-address= --rabbitmq-verify= --rabbitmq-management= --rabbitmq-outbox= --rabbitmq-inbox= --rabbitmq-local= --rabbitmq-reports= --rabbitmq-refused= --rabbitmq-results= --rabbitmq-success= --rabbitmq-failure= --rabbitmq-retry= --rabbitmq-feedback= --rabbitmq-dsn= --rabbitmq-tls-reports= --rabbitmq-dead= --rabbitmq-exchange= --rabbitmq-declare= --rabbitmq-type= --rabbitmq-durable= --rabbitmq-persistent= --rabbitmq-maxpriority= --rabbitmq-encoding= --rabbitmq-qos= --rabbitmq-throttle= --rabbitmq-maxsize= --rabbitmq-heartbeat= --storage-address= --storage-policy= --storage-threshold= --storage-total-threshold= --storage-ttl= --storage-queues= --storage-timeout= --storage-reschedule= --storage-threads= --smtp-default-ips= --smtp-sink-address= --smtp-sink-port= --smarthost= --smarthost-provider= --smarthost-port= --smarthost-username= --smarthost-password= --smarthost-oauth2-tenant= --smarthost-oauth2-client-id= --smarthost-oauth2-client-secret= --smarthost-oauth2-refresh-token= --smarthost-oauth2-token-url= --smarthost-oauth2-scope= --smarthost-oauth2-token-file= --smarthost-allow-plaintext-auth= --smarthost-replace-sender= --smarthost-signed-return-path= --smarthost-fallback= --smarthost-security= --delivery-port= --delivery-secure-port= --delivery-convert-8bit= --delivery-security= --delivery-tls-policies= --tls-report-from= --max-delivertime= --max-attempts= --retry-interval= --retry-jitter= --validate-envelope= --validate-recipient= --dsn-notify= --dsn-ret= --dsn-from= --dsn-untrusted= --dsn-delay-after= --idempotency-ttl= --delivery-connections-per-site= --delivery-messages-per-connection= --delivery-max-recipients= --delivery-idle= --delivery-timeouts= --delivery-attempt-timeout= --delivery-allow-private= --feedback-address= --feedback-suppress= --feedback-age= --unsubscribe-url= --unsubscribe-port= --dns-nameserver= --dns-min-ttl= --dns-timeout= --dns-interval= --dns-attempts= --dns-capacity= --dns-rotate= --dns-trust-ad= --database-address= --database-ttl= --cluster-exchange= --data-directory= --run-directory= --user= --server-id= --smtp-threads= --metrics-port= --application-log= --log-format= --log-level= --history-size= --history-age= --history-dialogues= --history-subjects= --traces-endpoint= --traces-percent= --www-port= --www-secure-port= --www-ip= --www-url= --www-proxies= --www-auth= --www-roles= --www-inject-queue= --www-certificate= --www-private-key= --www-ciphers= --smtp-sink-directory=' ;;
        'console') found='--help --config' ;;
        'reload') found='--help --config' ;;
        'health') found='--help --config' ;;
        'status') found='--help --json --config' ;;
        'doctor') found='--help --json --config' ;;
        'show') found='queues sites connections' ;;
        'show queues') found='--help --json --config' ;;
        'show sites') found='--help --json --config --parked' ;;
        'show connections') found='--help --json --config' ;;
        'trace') found='--help --json --config --queues --log' ;;
        'tail') found='--help --json --config' ;;
        'queue') found='list peek move purge export import' ;;
        'queue list') found='--help --json --config' ;;
        'queue peek') found='--help --json --config --limit --delayed --content' ;;
        'queue move') found='--help --json --config --limit --match --dry-run' ;;
        'queue purge') found='--help --json --config --limit --match --older-than --dry-run --yes' ;;
        'queue export') found='--help --json --config --no-store' ;;
        'queue import') found='--help --json --config --no-store' ;;
        'inject') found='--help --json --config' ;;
        'store') found='check sweep get' ;;
        'store check') found='--help --json --config' ;;
        'store sweep') found='--help --json --config' ;;
        'store get') found='--help --json --config' ;;
        'flush') found='--help --json --config --domain --source --id --cause --all' ;;
        'cancel') found='--help --json --config --id --bounce --dry-run --yes' ;;
        'requeue') found='--help --json --config --from --limit --match --dry-run' ;;
        'resend') found='--help --json --config --dry-run' ;;
        'send') found='--help --as-sendmail --server --config' ;;
        'render') found='--help --output --config' ;;
        'sink') found='--help --listen --listen-tls --hostname --maxsize --maildir --trial --log --log-all --discard --certificate --key --ca --script --rule --texts --reply --drop --delay --percent --seed' ;;
        'check-auth') found='--help --port --password-stdin --config' ;;
        'check-domain') found='--help --ip --selector --json --config' ;;
        'check-message') found='--help --ip --helo --from --port --json --config' ;;
        'block') found='add list remove' ;;
        'block add') found='--help --json --config --reason --expires --for' ;;
        'block list') found='--help --json --config' ;;
        'block remove') found='--help --json --config' ;;
        'dkim') found='add list remove show generate record reveal' ;;
        'dkim add') found='--help --json --config --signs --header --starts --key --reason --expires --for' ;;
        'dkim list') found='--help --json --config' ;;
        'dkim remove') found='--help --json --config' ;;
        'dkim show') found='--help --json --config' ;;
        'dkim generate') found='--help --json --config --algorithm --reason --expires --for --signs --header --starts' ;;
        'dkim record') found='--help --json --config' ;;
        'dkim reveal') found='--help --json --config' ;;
        'dns-override') found='add list remove show' ;;
        'dns-override add') found='--help --json --config --reason --expires --for' ;;
        'dns-override list') found='--help --json --config' ;;
        'dns-override remove') found='--help --json --config' ;;
        'dns-override show') found='--help --json --config' ;;
        'pause') found='add list remove show' ;;
        'pause add') found='--help --json --config --source --pool --domain --site --tag --sender-domain --route --all --reason --expires --for' ;;
        'pause list') found='--help --json --config' ;;
        'pause remove') found='--help --json --config' ;;
        'pause show') found='--help --json --config' ;;
        'throttle') found='add list remove show test' ;;
        'throttle add') found='--help --json --config --source --pool --domain --site --messages --burst --bytes --new-connections --connections --messages-per-connection --ready --together --reason --expires --for' ;;
        'throttle list') found='--help --json --config' ;;
        'throttle remove') found='--help --json --config' ;;
        'throttle show') found='--help --json --config' ;;
        'throttle test') found='--help --json --config --source --pool --domain --site --why' ;;
        'flood') found='add list remove show test' ;;
        'flood add') found='--help --json --config --position --code --status --text --source --pool --domain --site --pause --messages --burst --bytes --new-connections --connections --messages-per-connection --ready --limits-for --for --all-sources --reason --expires' ;;
        'flood list') found='--help --json --config' ;;
        'flood remove') found='--help --json --config' ;;
        'flood show') found='--help --json --config' ;;
        'flood test') found='--help --json --config --code --status --source --pool --domain --site' ;;
        'force-error') found='add list remove show' ;;
        'force-error add') found='--help --json --config --sender-domain --tag --code --status --text --reason --expires --for' ;;
        'force-error list') found='--help --json --config' ;;
        'force-error remove') found='--help --json --config' ;;
        'force-error show') found='--help --json --config' ;;
        'local') found='add list remove test' ;;
        'local add') found='--help --json --config --kind --comment' ;;
        'local list') found='--help --json --config' ;;
        'local remove') found='--help --json --config --kind' ;;
        'local test') found='--help --json --config' ;;
        'pool') found='add list remove show' ;;
        'pool add') found='--help --json --config --reason --expires --for' ;;
        'pool list') found='--help --json --config' ;;
        'pool remove') found='--help --json --config' ;;
        'pool show') found='--help --json --config' ;;
        'response') found='add list remove show test' ;;
        'response add') found='--help --json --config --position --code --status --text --source --pool --domain --site --state --tag --action --delay --add-tag --set --reason --expires --for' ;;
        'response list') found='--help --json --config' ;;
        'response remove') found='--help --json --config' ;;
        'response show') found='--help --json --config' ;;
        'response test') found='--help --json --config --code --status --source --pool --domain --site' ;;
        'rewrite') found='add list remove show test' ;;
        'rewrite add') found='--help --json --config --position --kind --recipient --envelope --tag --new-recipient --new-envelope --set --add-tag --remove-tag --last --reason --expires --for' ;;
        'rewrite list') found='--help --json --config' ;;
        'rewrite remove') found='--help --json --config' ;;
        'rewrite show') found='--help --json --config' ;;
        'rewrite test') found='--help --json --config --envelope --tag' ;;
        'route') found='add list remove show test providers' ;;
        'route add') found='--help --json --config --direct --lmtp --domain --site --sender --tag --provider --security --username --password-file --oauth2-tenant --oauth2-client-id --oauth2-client-secret-file --oauth2-refresh-token-file --oauth2-token-url --oauth2-scope --oauth2-token-file --allow-plaintext-auth --replace-sender --signed-return-path --fallback --reason --expires --for' ;;
        'route list') found='--help --json --config' ;;
        'route remove') found='--help --json --config' ;;
        'route show') found='--help --json --config' ;;
        'route test') found='--help --json --config --domain --site --sender --tag' ;;
        'route providers') found='--help --json --config' ;;
        'sender') found='add list remove show test usage' ;;
        'sender add') found='--help --json --config --user --token --allow --per-hour --per-day --allow-property --reason --expires --for' ;;
        'sender list') found='--help --json --config' ;;
        'sender remove') found='--help --json --config' ;;
        'sender show') found='--help --json --config' ;;
        'sender test') found='--help --json --config --user --token' ;;
        'sender usage') found='--help --json --config' ;;
        'source') found='set list remove forget' ;;
        'source set') found='--help --json --config --proxy --username --password-file' ;;
        'source list') found='--help --json --config' ;;
        'source remove') found='--help --json --config' ;;
        'source forget') found='--help --json --config' ;;
        'tls') found='add list remove show test' ;;
        'tls add') found='--help --json --config --domain --site --reason --expires --for' ;;
        'tls list') found='--help --json --config' ;;
        'tls remove') found='--help --json --config' ;;
        'tls show') found='--help --json --config' ;;
        'tls test') found='--help --json --config --domain --site' ;;
        'token') found='add list remove show make' ;;
        'token add') found='--help --json --config --scope --sha256 --reason --expires --for' ;;
        'token list') found='--help --json --config' ;;
        'token remove') found='--help --json --config' ;;
        'token show') found='--help --json --config' ;;
        'token make') found='--help --json --config --reason --expires --for --scope' ;;
        'warm-up') found='add list remove show' ;;
        'warm-up add') found='--help --json --config --source --pool --domain --site --starts --steps --first --growth --to --then-unlimited --reason --expires --for' ;;
        'warm-up list') found='--help --json --config' ;;
        'warm-up remove') found='--help --json --config' ;;
        'warm-up show') found='--help --json --config' ;;
        'resume') found='--help --json --config --source --pool --domain --site --tag --sender-domain --route --all' ;;
        'suppress') found='add remove list show import export' ;;
        'suppress add') found='--help --json --config --sender-domain --tag --reason --expires --for' ;;
        'suppress remove') found='--help --json --config --sender-domain --tag' ;;
        'suppress list') found='--help --json --config --limit' ;;
        'suppress show') found='--help --json --config' ;;
        'suppress import') found='--help --json --config --encoding --reason --expires --for' ;;
        'suppress export') found='--help --json --config' ;;
        'help') found='--help' ;;
        'completion') found='bash zsh fish' ;;
        'version') found='--help' ;;
        *) return 1 ;;
    esac
}

_mtaq() {
    local word=${COMP_WORDS[COMP_CWORD]} typed= found= i
    COMPREPLY=()
    [[ ${COMP_WORDS[COMP_CWORD - 1]} == --config ]] && return
    for ((i = 1; i < COMP_CWORD; i++)); do
        case ${COMP_WORDS[i]} in
            --config) ((i++)) ;;
            -*) ;;
            *) _mtaq_words "${typed:+$typed }${COMP_WORDS[i]}" && typed="${typed:+$typed }${COMP_WORDS[i]}" ;;
        esac
    done
    _mtaq_words "$typed"
    [[ -z $word && $found == -* ]] && return
    COMPREPLY=($(compgen -W "$found" -- "$word"))
    [[ ${#COMPREPLY[@]} == 1 && ${COMPREPLY[0]} == *= ]] && compopt -o nospace
}

complete -o default -F _mtaq mtaq
