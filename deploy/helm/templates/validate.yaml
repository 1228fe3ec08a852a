{{- /* Rules that span several values, with better messages than the schema could give. */}}
{{- with .Values }}
{{- if and (not .image) (or .hub.enabled (not .learner.image)) }}
{{- fail "set image to an image built with `docker build -f compose/Dockerfile --target learner .`" }}
{{- end }}
{{- if not (regexMatch "^[a-z][a-z0-9-]{0,39}$" $.Release.Name) }}
{{- fail "the release's name must start with a letter, and have at most 40 lower-case letters, digits and dashes" }}
{{- end }}
{{- if eq .hub.enabled (not (empty .hub.address)) }}
{{- fail "to join an existing run, set both hub.enabled=false and hub.address=tcp://HOST:PORT" }}
{{- end }}
{{- if and (not .hub.enabled) (not .keys.existingSecret) }}
{{- fail "without a hub, set keys.existingSecret to a Secret that holds the run's learner.key" }}
{{- end }}
{{- if and (not .hub.enabled) (omit .settings "data") }}
{{- fail "without a hub, the settings come from the run; only settings.data can be set" }}
{{- end }}
{{- if and .storage.url .storage.existingClaim }}
{{- fail "set either storage.url or storage.existingClaim" }}
{{- end }}
{{- if and .syncer.spare (not .storage.url) (ne .storage.accessMode "ReadWriteMany") }}
{{- fail "a spare syncer shares the storage; set storage.url, or storage.accessMode=ReadWriteMany" }}
{{- end }}
{{- if and (gt (int .learner.gpus) 1) (not .learner.command) }}
{{- fail "the built-in learner uses one GPU; set learner.gpus=1 and raise learner.replicas, or set learner.command" }}
{{- end }}
{{- end }}

{{- /* An upgrade that the syncer would refuse must fail before it replaces the running one. */}}
{{- if include "diloco.installedSettings" . }}
{{- $before := include "diloco.installedSettings" . | fromJson }}
{{- range $name, $value := omit .Values.settings "steps" "epochs" "maxTime" "data" "init" "keepGb" "leaseSeconds" "memoryGb" }}
{{- if ne (toJson $value) (toJson (get $before $name)) }}
{{- fail (printf "settings.%s cannot change in an existing run; to start a new run, add --set run=NAME" $name) }}
{{- end }}
{{- end }}
{{- if and .Values.settings.epochs (get $before "steps") }}
{{- fail "this run's length was set with settings.steps; change that instead of settings.epochs" }}
{{- end }}
{{- end }}
{{- if and .Values.hub.enabled .Values.learner.replicas }}
{{- $keys := lookup "v1" "Secret" .Release.Namespace (include "diloco.secret" .) | dig "data" dict }}
{{- if and $keys (not (hasKey $keys "owner.key")) }}
{{- fail (printf "the Secret %s has no owner.key for the learners; replace it as docs/operate/kubernetes.md describes, or set another run" (include "diloco.secret" .)) }}
{{- end }}
{{- end }}
