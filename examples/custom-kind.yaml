# A custom resource that says how often to back up a claim. The API server stores and validates such objects; acting on
# them is up to your own controller. `kubectl explain backupplan.spec` lists the fields.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: backupplans.example.com
spec:
  group: example.com
  scope: Namespaced
  names:
    plural: backupplans
    kind: BackupPlan
    shortNames: [bp]
  versions:
    - name: v1
      served: true
      storage: true
      subresources:
        status: {}
      additionalPrinterColumns:
        - {name: Claim, type: string, jsonPath: .spec.claim}
        - {name: Every, type: string, jsonPath: .spec.every}
        - {name: Keep, type: integer, jsonPath: .spec.keep}
        - {name: Last, type: date, jsonPath: .status.lastCopy}
      schema:
        openAPIV3Schema:
          type: object
          required: [spec]
          properties:
            spec:
              type: object
              required: [claim]
              properties:
                claim:
                  description: The claim that is copied.
                  type: string
                every:
                  description: The pause between two copies, as 90m, 12h or 7d.
                  type: string
                  pattern: ^[1-9][0-9]*[mhd]$
                  default: 24h
                keep:
                  description: So many copies are kept.
                  type: integer
                  minimum: 1
                  default: 7
            status:
              type: object
              properties:
                lastCopy:
                  type: string
                  format: date-time
