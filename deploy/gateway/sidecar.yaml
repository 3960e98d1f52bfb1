# An application with `claimlock gateway` as its sidecar; see docs/gateway.md. Replace both images, the endpoint and the scope.
# Its token and CA come from `claimlock init`:
#   kubectl create secret generic claimlock-client --from-file=deployment/application
apiVersion: apps/v1
kind: Deployment
metadata:
  name: shop
spec:
  replicas: 2
  selector:
    matchLabels: {app: shop}
  template:
    metadata:
      labels: {app: shop}
    spec:
      enableServiceLinks: false
      # Covers the preStop delay, --body-timeout, --upstream-timeout and the calls to Claimlock.
      terminationGracePeriodSeconds: 150
      initContainers:
        # The application is the restartable init container (Kubernetes 1.29+), so it stops only after the gateway has drained.
        - name: app
          image: registry.example.com/shop
          restartPolicy: Always
          # It should listen on 127.0.0.1:3000 only, so that no request bypasses the gateway.
      containers:
        - name: gateway
          image: registry.example.com/claimlock:slim
          args:
            - gateway
            - --listen=0.0.0.0:8080
            - --admin-listen=0.0.0.0:8081
            - --upstream=http://127.0.0.1:3000
            - --scope-credential-header=authorization
            - --route=/v1/charges key=required
            - --max-memory=128MiB
            - --log-format=json
          env:
            - {name: CLAIMLOCK_ENDPOINT, value: "https://claimlock-headless.claimlock.svc:7420"}
            - {name: CLAIMLOCK_CA_FILE, value: /run/secrets/claimlock/ca.crt}
            - {name: CLAIMLOCK_CREDENTIAL_FILE, value: /run/secrets/claimlock/token}
          volumeMounts:
            - {name: claimlock, mountPath: /run/secrets/claimlock, readOnly: true}
          ports:
            - {name: http, containerPort: 8080}
            - {name: admin, containerPort: 8081}
          livenessProbe:
            httpGet: {path: /healthz, port: admin}
          readinessProbe:
            # Use the application's own health path. Through the gateway, it checks both.
            httpGet: {path: /health, port: http}
          lifecycle:
            # Keeps accepting connections until the pod has left the Service (Kubernetes 1.30+).
            preStop:
              sleep: {seconds: 5}
          resources:
            requests: {cpu: 100m, memory: 256Mi}
            limits: {memory: 512Mi}
          securityContext:
            runAsNonRoot: true
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
            seccompProfile: {type: RuntimeDefault}
      volumes:
        - {name: claimlock, secret: {secretName: claimlock-client}}
---
apiVersion: v1
kind: Service
metadata:
  name: shop
spec:
  selector: {app: shop}
  ports:
    - {name: http, port: 80, targetPort: http}
